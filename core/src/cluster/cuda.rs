//! CUDA versions: the one that an image asks for, and whether a driver can run that image.
//!
//! An image states its need in `NVIDIA_REQUIRE_CUDA`, as alternatives that are separated by spaces. Each is a list of
//! conditions, separated by commas: `cuda>=12.4 brand=tesla,driver>=470,driver<471`. An alternative that names no CUDA
//! version counts on the image's own copy of a newer driver library. Jobs always get the node's library, so such an
//! alternative is ignored.
//!
//! `CUDA_VERSION` counts too, because NVIDIA's PyTorch images require only `cuda>=9.0`, whatever they contain.

use std::fmt;

use minicbor::{Decode, Encode};

/// From this major version on, a program runs with every driver of its own major version.
const MINOR_COMPATIBLE_FROM: u32 = 11;

/// A version of CUDA, such as 12.4.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Encode, Decode)]
pub struct CudaVersion {
    #[n(0)]
    pub major: u32,
    #[n(1)]
    pub minor: u32,
}

impl CudaVersion {
    /// Converts the number that NVML and the driver report, such as 12040.
    pub fn from_driver_number(number: u32) -> Self {
        Self { major: number / 1000, minor: number % 1000 / 10 }
    }

    /// Parses `12`, `12.4` or `12.4.1`.
    pub fn parse(text: &str) -> Option<Self> {
        let mut parts = text.split('.');
        let major = parts.next()?.parse().ok()?;
        let minor = parts.next().unwrap_or("0").parse().ok()?;
        Some(Self { major, minor })
    }

    /// Returns the version that an image asks for, given the `NAME=value` entries of its environment.
    pub fn required_by(environment: &[String]) -> Option<Self> {
        if matches!(value_of(environment, "NVIDIA_DISABLE_REQUIRE"), Some("1" | "true" | "True" | "TRUE")) {
            return None;
        }
        let alternatives = value_of(environment, "NVIDIA_REQUIRE_CUDA").unwrap_or_default().split_whitespace();
        // Some images use the variable for the tag of PyTorch's wheels, such as 121.
        let contained = value_of(environment, "CUDA_VERSION").filter(|text| text.contains('.')).and_then(Self::parse);
        alternatives.filter_map(Self::of_alternative).min().max(contained)
    }

    fn of_alternative(conditions: &str) -> Option<Self> {
        conditions.split(',').filter_map(Self::of_condition).max()
    }

    fn of_condition(condition: &str) -> Option<Self> {
        if let Some(version) = condition.strip_prefix("cuda>=").or_else(|| condition.strip_prefix("cuda=")) {
            return Self::parse(version);
        }
        let below = Self::parse(condition.strip_prefix("cuda>")?)?;
        Some(Self { minor: below.minor.saturating_add(1), ..below })
    }

    /// Returns the oldest version that a driver may have to run programs that were built for this version.
    #[must_use]
    pub fn oldest_driver(self) -> Self {
        if self.major >= MINOR_COMPATIBLE_FROM { Self { minor: 0, ..self } } else { self }
    }
}

impl fmt::Display for CudaVersion {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{}.{}", self.major, self.minor)
    }
}

fn value_of<'a>(environment: &'a [String], name: &str) -> Option<&'a str> {
    environment.iter().rev().find_map(|entry| entry.strip_prefix(name)?.strip_prefix('='))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_image_needs_the_least_of_its_alternatives() {
        let rows = [
            ("cuda>=13.0", Some("13.0")),
            ("cuda>=12.4 brand=tesla,driver>=470,driver<471 brand=geforce,driver>=535,driver<536", Some("12.4")),
            ("cuda>=12.4 cuda>=11.8,brand=tesla", Some("11.8")),
            ("cuda>=11,cuda>=12.1.1", Some("12.1")),
            ("cuda>10.1", Some("10.2")),
            ("cuda<13.0", None),
            ("driver>=535", None),
            ("cuda>=99999999999", None),
            ("", None),
        ];
        for (value, expected) in rows {
            let environment = ["PATH=/bin".to_owned(), format!("NVIDIA_REQUIRE_CUDA={value}")];
            let required = CudaVersion::required_by(&environment).map(|version| version.to_string());
            assert_eq!(required.as_deref(), expected, "{value}");
        }
        let disabled = ["NVIDIA_REQUIRE_CUDA=cuda>=13.0", "NVIDIA_DISABLE_REQUIRE=true"].map(str::to_owned);
        assert_eq!(CudaVersion::required_by(&disabled), None);
    }

    #[test]
    fn an_image_needs_the_version_that_it_contains() {
        let rows = [
            ("NVIDIA_REQUIRE_CUDA=cuda>=9.0 CUDA_VERSION=13.0.1.012", "13.0"),
            ("NVIDIA_REQUIRE_CUDA=cuda>=12.4 CUDA_VERSION=11.8", "12.4"),
            ("CUDA_VERSION=12.8.1", "12.8"),
            ("CUDA_VERSION=cu121", ""),
            ("CUDA_VERSION=121", ""),
            ("CUDA_VERSION=13.0 NVIDIA_DISABLE_REQUIRE=1", ""),
        ];
        for (entries, expected) in rows {
            let environment: Vec<String> = entries.split(' ').map(str::to_owned).collect();
            assert_eq!(CudaVersion::required_by(&environment), CudaVersion::parse(expected), "{entries}");
        }
    }

    #[test]
    fn a_driver_runs_later_minor_versions_from_cuda_11_on() {
        for (built_for, driver, expected) in
            [("12.8", 12_040, true), ("13.0", 12_090, false), ("11.8", 13_020, true), ("10.2", 10_010, false)]
        {
            let oldest = CudaVersion::parse(built_for).unwrap().oldest_driver();
            assert_eq!(oldest <= CudaVersion::from_driver_number(driver), expected, "{built_for} on {driver}");
        }
    }
}
