//! Lists of licences, as a job requests them (`matlab:2,ansys`) and as a cluster offers them (`matlab:10,ansys:2`).

use gpun_core::settings::License;
use gpun_core::spec::LicenseRequest;

use super::count::parse_digits;

/// The text is not a valid list of licences. Slurm detects this in its controller, so it is reported as a failed
/// submission.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("Invalid license specification")]
pub struct LicenseError;

/// Parses a job's request: names separated by `,` or `;`, each with an optional count after `:` or `=`.
pub fn parse(text: &str) -> Result<Vec<LicenseRequest>, LicenseError> {
    text.split([',', ';']).filter(|item| !item.is_empty()).map(parse_item).collect()
}

fn parse_item(item: &str) -> Result<LicenseRequest, LicenseError> {
    let (name, count) = match item.split_once([':', '=']) {
        Some((name, count)) => (name, Some(parse_digits(count).ok_or(LicenseError)?)),
        None => (item, None),
    };
    if name.is_empty() || !name.chars().all(is_name_char) {
        return Err(LicenseError);
    }
    Ok(LicenseRequest { name: name.to_owned(), count })
}

fn is_name_char(c: char) -> bool {
    c.is_ascii_alphanumeric() || matches!(c, '_' | '-' | '.' | '@' | '+' | '/')
}

/// Formats a job's request as `matlab:2,ansys`.
pub fn text(licenses: &[LicenseRequest]) -> String {
    licenses.iter().map(show_item).collect::<Vec<_>>().join(",")
}

fn show_item(license: &LicenseRequest) -> String {
    match license.count {
        Some(count) => format!("{}:{count}", license.name),
        None => license.name.clone(),
    }
}

/// Parses the licences of a cluster, and sorts them by name. A missing count means 1. The counts of a repeated name are
/// added up.
pub fn parse_totals(text: &str) -> Result<Vec<License>, LicenseError> {
    let mut totals: Vec<License> = Vec::new();
    for LicenseRequest { name, count } in parse(text)? {
        let count = count.unwrap_or(1);
        match totals.iter_mut().find(|license| license.name == name) {
            Some(license) => license.total = license.total.checked_add(count).ok_or(LicenseError)?,
            None => totals.push(License { name, total: count }),
        }
    }
    totals.sort_by(|a, b| a.name.cmp(&b.name));
    Ok(totals)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_a_job_asks_for() {
        for (given, want) in [
            ("matlab", Some("matlab")),
            ("matlab:2,ansys", Some("matlab:2,ansys")),
            ("matlab:2;ansys", Some("matlab:2,ansys")),
            ("matlab=2", Some("matlab:2")),
            ("matlab:0", Some("matlab:0")),
            ("matlab:1,", Some("matlab:1")),
            ("matlab@flex:1", Some("matlab@flex:1")),
            ("", Some("")),
            ("matlab:x", None),
            ("matlab:", None),
            ("matlab:-1", None),
            ("matlab|ansys", None),
            (" matlab", None),
            ("matlab*2", None),
            (":2", None),
            ("matlab:99999999999", None),
        ] {
            assert_eq!(parse(given).ok().map(|all| text(&all)).as_deref(), want, "{given}");
        }
    }

    #[test]
    fn what_a_cluster_has() {
        let pairs = |text| parse_totals(text).map(|all| all.into_iter().map(|l| (l.name, l.total)).collect::<Vec<_>>());
        let want = vec![("ansys".to_owned(), 3), ("matlab".to_owned(), 10)];
        assert_eq!(pairs("matlab:10,ansys,ansys:2"), Ok(want));
        assert_eq!(pairs("a:4294967295,a"), Err(LicenseError));
    }

    proptest::proptest! {
        #[test]
        fn any_text_is_answered(given in "[a-c:=,;|0-9 @]{0,16}") {
            if let Ok(all) = parse(&given) {
                proptest::prop_assert_eq!(parse(&text(&all)), Ok(all));
            }
            let _ = parse_totals(&given);
        }
    }
}
