//! What one user cannot do to another, or to a machine.

mod connection_limits;
mod hostile_user;
mod isolation;
mod people;
mod private;
