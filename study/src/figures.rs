//! The figures of a period. They are added up in [`gpun_compat::figures`], which the controller uses too.

pub use gpun_compat::figures::{Figures, FiguresBuilder, LabFigures, Moves, NO_LAB, ratio};
