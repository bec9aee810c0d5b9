//! `scrontab`: its options, its tables of recurring jobs, and cron's notation for their times.

pub mod options;
pub mod schedule;
pub mod table;
