//! The depot as its clients see it. The depot itself is a part of `gpunctld`.
//!
//! | module | noun |
//! | --- | --- |
//! | [`client`] | the connection |
//! | [`name`] | names of images in registries |
//! | [`list`] | lists of files, and what makes one sound |
//! | [`walk`] | which files of a folder travel |
//! | [`send`] | a folder goes into the depot |
//! | [`unpack`] | a folder comes out of it, on a node |
//! | [`merge`] | a job's results come into its user's folder |
//! | [`porter`] | what is done at home for a user's sealed jobs |

#![warn(missing_docs)]

pub mod client;
pub mod list;
pub mod merge;
pub mod name;
pub mod porter;
pub mod send;
pub mod unpack;
pub mod walk;

/// A size for people, such as `1.5 GiB`.
pub fn size(bytes: u64) -> String {
    let unit = [(30, "GiB"), (20, "MiB"), (10, "KiB")].into_iter().find(|(shift, _)| bytes >> shift > 0);
    unit.map_or(format!("{bytes} bytes"), |(shift, name)| format!("{:.1} {name}", bytes as f64 / f64::from(1 << shift)))
}
