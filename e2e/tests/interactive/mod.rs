//! Sessions, the dashboard and the REST interface.

mod app_keys;
mod campus_login;
mod dashboard;
mod dashboard_form;
pub(crate) mod dashboard_lists;
mod dashboard_maintenance;
mod dashboard_pages;
mod dashboard_usage;
mod help;
mod notebooks;
mod rest;
mod sessions;
mod ssh;
mod ssh_between_nodes;
