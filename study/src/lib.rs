//! Computes the figures of a campus: what each lab lent and borrowed, utilisation, waits, moves and lost work.
//!
//! The figures come from the records of jobs, in the same way for a real cluster (`gpun report`) and for a simulated
//! one (`gpun sim`).
//!
//! | module | purpose |
//! | --- | --- |
//! | [`figures`] | adds up the records |
//! | [`text`], [`json`], [`svg`] | render the figures |
//! | [`gpu_use`] | renders what a real cluster's nodes have measured |
//! | [`campus`] | reads the description of a campus and generates its load |
//! | [`trace`] | reads recorded loads |
//! | [`arms`] | runs one campus under several policies |
//! | [`seeds`] | runs those arms with several seeds |

pub mod arms;
pub mod campus;
mod depot;
pub mod figures;
pub mod gpu_use;
pub mod json;
mod measures;
mod owners;
pub mod seeds;
mod sessions;
pub mod svg;
pub mod text;
pub mod trace;
