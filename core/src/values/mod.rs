//! Ids, units and containers that know nothing of the state.

pub(crate) mod calendar;
pub mod id;
pub mod index_set;
pub mod name_order;
pub mod shared;
pub mod unit;
