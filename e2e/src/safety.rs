//! Assertions that get no second try: a lost job, a job that ran twice, a job that got past its isolation.
//!
//! Such a fault may show once in a hundred runs. `cargo xtask test` fails on the line that is printed here, even if the test passes
//! when it is tried again.

use std::panic::{AssertUnwindSafe, Location, catch_unwind, resume_unwind};

/// Runs a check whose failure is a safety violation.
#[track_caller]
pub fn check(assertion: impl FnOnce()) {
    if let Err(failure) = catch_unwind(AssertUnwindSafe(assertion)) {
        eprintln!("\nsafety violation in {}", Location::caller());
        resume_unwind(failure);
    }
}

/// `assert!` of a safety property.
#[macro_export]
macro_rules! assert_safe {
    ($($arguments:tt)+) => { $crate::safety::check(|| assert!($($arguments)+)) };
}

/// `assert_eq!` of a safety property.
#[macro_export]
macro_rules! assert_safe_eq {
    ($($arguments:tt)+) => { $crate::safety::check(|| assert_eq!($($arguments)+)) };
}
