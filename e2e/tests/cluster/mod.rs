//! Controllers and machines: their start, their failures and their upgrades.

mod clocks;
pub(crate) mod controller_machines;
pub(crate) mod controllers;
mod disk_full;
mod durability;
mod faults;
mod impaired;
mod join;
mod loads;
mod logs;
mod memory;
mod monitoring;
mod nodes;
mod power;
mod released_stores;
mod reload;
mod store_failure;
mod up_down;
mod upgrade;
mod wire;
