//! The value of `--x11`, and the variable by which the later steps of a job inherit it.

use crate::option::ValueError;

/// Holds a job's id and a value of `--x11`, as `7:all`. Other jobs that get this environment ignore it.
pub const INHERITED_VARIABLE: &str = "GPUN_X11";

/// The nodes of a step that get a display.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum X11Nodes {
    All,
    First,
    Last,
}

impl X11Nodes {
    pub(crate) fn parse(value: &str) -> Result<Self, ValueError> {
        match value.to_ascii_lowercase().as_str() {
            "" | "all" => Ok(Self::All),
            "first" | "batch" => Ok(Self::First),
            "last" => Ok(Self::Last),
            _ => Err(ValueError::Value),
        }
    }

    /// Returns whether the node at `index` among `count` nodes gets a display.
    pub fn includes(self, index: usize, count: usize) -> bool {
        match self {
            Self::All => true,
            Self::First => index == 0,
            Self::Last => index + 1 == count,
        }
    }

    /// Returns the value of [`INHERITED_VARIABLE`] for the steps of a job.
    pub fn for_steps_of(self, job: u32) -> String {
        let word = match self {
            Self::All => "all",
            Self::First => "first",
            Self::Last => "last",
        };
        format!("{job}:{word}")
    }

    /// Returns what a step of `job` inherits. A caller who has unset `DISPLAY` wants no forwarding.
    pub(super) fn inherited(job: u32, env: &dyn Fn(&str) -> Option<String>) -> Option<Self> {
        env("DISPLAY").filter(|display| !display.is_empty())?;
        Self::parse(env(INHERITED_VARIABLE)?.strip_prefix(&format!("{job}:"))?).ok()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_value_chooses_the_nodes() {
        let rows = [("", "012"), ("ALL", "012"), ("first", "0"), ("batch", "0"), ("last", "2")];
        for (value, expected) in rows {
            let nodes = X11Nodes::parse(value).ok().unwrap();
            let chosen: Vec<String> = (0..3).filter(|at| nodes.includes(*at, 3)).map(|at| at.to_string()).collect();
            assert_eq!(chosen.concat(), expected, "{value}");
        }
        assert!(X11Nodes::parse("some").is_err());
    }

    #[test]
    fn only_steps_of_the_same_job_with_a_display_inherit() {
        for (job, display, expected) in [(7, ":0", Some(X11Nodes::Last)), (77, ":0", None), (7, "", None)] {
            let env =
                |name: &str| Some(if name == "DISPLAY" { display.to_owned() } else { X11Nodes::Last.for_steps_of(7) });
            assert_eq!(X11Nodes::inherited(job, &env), expected, "{job} {display}");
        }
    }
}
