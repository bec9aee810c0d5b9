//! The real depot, node and porter code, connected by sockets, on a cluster whose log is a file.

mod access;
mod cases;
mod kill;
mod operations;
mod rules;
mod world;
