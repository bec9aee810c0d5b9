//! Stores a node's checkpoints and caches, and removes parts of them when a disk is short of room.
//!
//! | module | duty |
//! | --- | --- |
//! | [`room`] | claims room from the account of [`gpun_disk`], and removes from the stores below what gives way |
//! | [`vault`] | the checkpoints |
//! | [`image`], [`data`] | the caches of images and of users' files, which share a folder, a cap and a collector |
//! | [`criu_images`] | the format of the files in a dump |
//!
//! Nothing here starts, mounts or saves a job. This crate is internal to gpund.

#![cfg_attr(not(test), warn(clippy::let_underscore_must_use, clippy::unused_result_ok))]

pub mod criu_images;
pub mod data;
pub mod image;
mod listing;
mod order;
pub mod room;
pub mod vault;
