//! What a job asks for, and the limits on a request's size.

pub mod advice;
pub mod bounds;
pub mod dependency;
pub mod depot;
pub mod footprint;
pub mod handover;
pub mod layout;
pub mod long_parts;
pub mod project;
pub mod spec;
