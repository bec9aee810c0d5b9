//! Builds the rows of a command's option table.

/// Defines `row(long, short, takes, env, support, set, help)` for options of that type. The manual's text of an option comes from the
/// first table that has it.
macro_rules! define_row {
    ($options:ty, $texts:expr) => {
        define_row!($options, $texts, &[]);
    };
    ($options:ty, $texts:expr, $more_texts:expr) => {
        const fn row(
            long: &'static str,
            short: Option<char>,
            takes: $crate::option::Takes,
            env: &'static [&'static str],
            support: $crate::option::Support,
            set: fn(&mut $options, &$crate::option::Given<'_>) -> Result<(), $crate::option::Bad>,
            help: &'static str,
        ) -> $crate::option::Row<$options> {
            let man = $crate::option::man::of_either($texts, $more_texts, long);
            $crate::option::Row { flag: $crate::option::Flag { long, short, takes, env, help, man, support }, set }
        }
    };
}

/// A row that many commands have. Only its letter differs, and the field of the options that it sets.
macro_rules! common {
    (help, $short:expr, $($field:ident).+) => { common!(@show Help, "help", $short, "show this help", $($field).+) };
    (usage, $short:expr, $($field:ident).+) => { common!(@show Usage, "usage", $short, "show the options in short", $($field).+) };
    (version, $($field:ident).+) => { common!(@show Version, "version", Some('V'), "show the version", $($field).+) };
    (json, $field:ident) => { common!(@print Json, "json", "print JSON", $field) };
    (yaml, $field:ident) => { common!(@print Yaml, "yaml", "print YAML", $field) };
    (entrypoint) => { common!(@entrypoint "container-entrypoint", "run the image's entrypoint") };
    (entrypoint_log) => { common!(@entrypoint "container-entrypoint-log", "show the output of the image's entrypoint") };
    (no_entrypoint) => { common!(@usual "no-container-entrypoint", "an image's entrypoint is never run", "do not run the image's entrypoint") };
    (@entrypoint $long:expr, $help:expr) => {
        refused($long, None, $crate::option::Takes::Nothing, &[], $help, "an image's entrypoint is never run; put it before your command")
    };
    (@usual $long:expr, $why:expr, $help:expr) => {
        row($long, None, $crate::option::Takes::Nothing, &[], $crate::option::Support::Harmless($why), |_, _| Ok(()), $help)
    };
    (@show $what:ident, $long:expr, $short:expr, $help:expr, $($field:ident).+) => {
        row($long, $short, $crate::option::Takes::Nothing, &[], $crate::option::Support::Done, |options, given| {
            // The first counts, and none in a script.
            if given.source == $crate::option::Source::CommandLine {
                options.$($field).+.get_or_insert($crate::option::Show::$what);
            }
            Ok(())
        }, $help)
    };
    (@print $syntax:ident, $long:expr, $help:expr, $field:ident) => {
        row($long, None, $crate::option::Takes::Optional("version"), &[], $crate::option::Support::Done, |options, _| {
            options.$field = Some($crate::format::json::Syntax::$syntax);
            Ok(())
        }, $help)
    };
}

pub(crate) use {common, define_row};
