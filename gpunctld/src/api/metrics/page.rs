//! Writes metrics in Prometheus's text format.

use std::fmt::{Display, Write as _};

/// The names and values of one line's labels.
pub(super) type Labels<'a> = Vec<(&'a str, String)>;

/// The text of a page of metrics.
#[derive(Default)]
pub(super) struct MetricsPage(String);

impl MetricsPage {
    pub(super) fn into_text(self) -> String {
        self.0
    }

    pub(super) fn gauge(&mut self, name: &str, help: &str, value: impl Display) {
        self.write_header(name, "gauge", help);
        #[expect(clippy::let_underscore_must_use, reason = "writing to memory cannot fail")]
        let _ = writeln!(self.0, "{name} {value}");
    }

    pub(super) fn counter(&mut self, name: &str, help: &str, value: impl Display) {
        self.write_header(name, "counter", help);
        #[expect(clippy::let_underscore_must_use, reason = "writing to memory cannot fail")]
        let _ = writeln!(self.0, "{name} {value}");
    }

    /// Writes a gauge with one line for each value of `label`.
    pub(super) fn gauges_by<'a, V: Display>(
        &mut self,
        name: &str,
        help: &str,
        label: &str,
        values: impl Iterator<Item = (&'a str, V)>,
    ) {
        self.gauges_with_labels(name, help, values.map(|(key, value)| (vec![(label, key.to_owned())], value)));
    }

    /// Writes a gauge with one line for each set of labels.
    pub(super) fn gauges_with_labels<'a, V: Display>(
        &mut self,
        name: &str,
        help: &str,
        lines: impl IntoIterator<Item = (Labels<'a>, V)>,
    ) {
        self.write_header(name, "gauge", help);
        for (labels, value) in lines {
            let labels: Vec<String> =
                labels.iter().map(|(label, text)| format!("{label}=\"{}\"", escape(text))).collect();
            #[expect(clippy::let_underscore_must_use, reason = "writing to memory cannot fail")]
            let _ = writeln!(self.0, "{name}{{{}}} {value}", labels.join(","));
        }
    }

    fn write_header(&mut self, name: &str, kind: &str, help: &str) {
        #[expect(clippy::let_underscore_must_use, reason = "writing to memory cannot fail")]
        let _ = writeln!(self.0, "# HELP {name} {help}\n# TYPE {name} {kind}");
    }
}

fn escape(label_value: &str) -> String {
    label_value.replace('\\', "\\\\").replace('"', "\\\"").replace('\n', "\\n")
}
