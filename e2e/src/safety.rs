//! Assertions for faults that a retry must not hide: a lost job, a job that ran twice, a job that escaped its
//! isolation.
//!
//! Such a fault may show only once in a hundred runs. `cargo xtask test` therefore fails when it sees the line that is
//! printed here, even if the test passes when it is retried.

use std::panic::{AssertUnwindSafe, Location, catch_unwind, resume_unwind};

/// Runs a check whose failure is a safety violation.
#[track_caller]
pub fn check(assertion: impl FnOnce()) {
    if let Err(failure) = catch_unwind(AssertUnwindSafe(assertion)) {
        eprintln!("\nsafety violation in {}", Location::caller());
        resume_unwind(failure);
    }
}

/// Asserts a safety property, with the arguments of `assert!`.
#[macro_export]
macro_rules! assert_safe {
    ($($arguments:tt)+) => { $crate::safety::check(|| assert!($($arguments)+)) };
}

/// Asserts a safety property, with the arguments of `assert_eq!`.
#[macro_export]
macro_rules! assert_safe_eq {
    ($($arguments:tt)+) => { $crate::safety::check(|| assert_eq!($($arguments)+)) };
}
