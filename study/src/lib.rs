//! Figures of a campus: what each lab lent and borrowed, utilisation, waits, moves and lost work. They are computed from the
//! records of jobs in the same way for a real cluster (`gpun report`) and for a simulated one (`gpun sim`).
//!
//! | module | noun |
//! | --- | --- |
//! | [`figures`] | the sums over records |
//! | [`text`], [`json`], [`svg`] | how they are shown |
//! | [`campus`] | a described campus, and the load that it makes |
//! | [`trace`] | recorded loads |
//! | [`arms`] | one campus, run in several ways |

pub mod arms;
pub mod campus;
pub mod figures;
pub mod json;
pub mod svg;
pub mod text;
pub mod trace;
