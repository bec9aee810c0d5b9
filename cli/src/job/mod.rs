//! Code that is shared by the commands that submit, change and enter jobs.

pub(crate) mod allocation;
pub(crate) mod app;
mod architecture;
pub(crate) mod credentials;
pub(crate) mod data;
pub(crate) mod depot;
pub mod environment;
mod image_file;
pub(crate) mod login;
pub mod named;
pub mod request;
pub(crate) mod seal;
mod sending;
pub(crate) mod session;
pub(crate) mod ssh;
pub(crate) mod web;
