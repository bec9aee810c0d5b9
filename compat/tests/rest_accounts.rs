//! Requests that change accounting, applied to a book.

#[cfg(test)]
mod tests {
    use gpun_compat::{
        rest::{
            accounts::{self, ITEMS_MAX, RECORDS_MAX},
            answer::Answer,
            query::Query,
        },
        sacctmgr::AccountingContext,
    };
    use gpun_core::{
        Refusal,
        accounting::{AdminLevel, Book, Fairshare, PreemptMode, QosFlag, Rule, Tres},
    };
    use serde_json::{Value, json};

    fn made(world: &mut AccountingContext, proposal: accounts::Proposal) -> Answer {
        proposal.changes.iter().for_each(|change| world.book.change(change).unwrap());
        proposal.done
    }

    fn post(world: &mut AccountingContext, path: &str, body: Value) -> Answer {
        made(world, accounts::post(&[path], &Query::default(), body, world).unwrap())
    }

    /// Ann is in `lab` and coordinates it; Ben is in `lab`, his default, and in `sub` below it.
    fn world() -> AccountingContext {
        let mut world = AccountingContext { cluster: "site".to_owned(), ..AccountingContext::default() };
        let body = json!({
            "qos": [{"name": "fast", "preempt": {"list": ["slow"]}}, {"name": "slow"}],
            "accounts": [{"name": "lab", "coordinators": [{"name": "ann"}]}],
            "users": [{"name": "ann", "default": {"account": "lab"}, "administrator_level": ["Operator"]}],
            "associations": [
                {"account": "sub", "user": "", "parent_account": "lab"},
                {"account": "lab", "user": "ben", "max": {"jobs": {"active": 3}, "tres": {"total": [{"type": "cpu", "count": 8}]}}},
                {"account": "sub", "user": "ben"},
            ],
        });
        assert_eq!(post(&mut world, "config", body), Answer::default());
        world
    }

    #[test]
    fn records_are_added_or_changed() {
        let rows: Vec<(&str, Value, usize, fn(&Book) -> bool)> = vec![
            ("accounts", json!({"accounts": [{"name": "LAB", "description": "New"}]}), 0, |book| {
                book.account("lab").unwrap().description == "New"
            }),
            (
                "accounts_association",
                json!({"association_condition": {"accounts": "sub,new", "association": {"parent": "root", "grpjobs": 2}}}),
                0,
                |book| {
                    book.children("root").count() == 3
                        && book.associations_in("sub").next().unwrap().limits.plain(Rule::GrpJobs) == Some(2)
                },
            ),
            (
                "users_association",
                json!({"association_condition": {"users": ["cy"], "accounts": ["lab"], "partitions": ["A", "b"],
                    "association": {"maxtresrunmins": [{"type": "cpu", "count": 1}]}}, "user": {"defaultaccount": "sub"}}),
                1,
                |book| {
                    book.associations_of("cy").count() == 4
                        && book.user("cy").unwrap().default_account.as_deref() == Some("sub")
                },
            ),
            (
                "associations",
                json!({"associations": [{"account": "lab", "user": "ben", "shares_raw": 2_147_483_647, "comment": "",
                    "max": {"jobs": {"active": {"infinite": true}}, "tres": {"total": [{"type": "node", "count": 2}]}}}]}),
                0,
                |book| {
                    let one = book.charged("lab", "ben", None).unwrap();
                    let limits: Vec<_> = one.limits.iter().map(|(limit, value)| (limit.tres.clone(), value)).collect();
                    one.fairshare == Fairshare::Parent && limits == [(Some(Tres::Node), 2)]
                },
            ),
            (
                "qos",
                json!({"qos": [{"name": "fast", "flags": ["NO_DECAY"], "usage_factor": {"number": 0.25}, "preempt": {"mode": "CANCEL"},
                    "limits": {"grace_time": 9, "factor": 2.0, "max": {"jobs": {"per": {"user": 4}}}}}]}),
                1,
                |book| {
                    let one = book.qos_named("fast").unwrap();
                    (one.grace_s, one.usage_factor_millionths, one.preempt_mode) == (9, 250_000, PreemptMode::Cancel)
                        && (one.flags == [QosFlag::NoDecay] && one.preempt.len() == 1)
                        && one.limits.plain(Rule::MaxSubmitPerUser) == Some(4)
                },
            ),
        ];
        for (path, body, warnings, holds) in rows {
            let mut world = world();
            let done = post(&mut world, path, body);
            assert_eq!(
                (done.status(), done.warnings.len(), holds(&world.book)),
                (200, warnings, true),
                "{path}: {done:?}"
            );
        }
    }

    #[test]
    fn what_fails_or_is_there_changes_nothing() {
        let many: Vec<String> = (0..100).map(|at| format!("n{at}")).collect();
        let users =
            |users: Value, accounts: Value| json!({"association_condition": {"users": users, "accounts": accounts}});
        for (path, body, status, number) in [
            ("accounts", json!({}), 500, Some(9200)),
            ("accounts", json!([]), 500, Some(9209)),
            ("accounts", json!({"accounts": {}}), 500, Some(9208)),
            ("accounts", json!({"accounts": [{"name": "good"}, {"name": "a\nb"}]}), 500, Some(9202)),
            ("accounts", json!({"accounts": vec![json!({"name": "a"}); RECORDS_MAX + 1]}), 422, Some(9000)),
            ("qos", json!({"qos": [{"name": "a", "flags": vec![""; ITEMS_MAX]}]}), 422, Some(9000)),
            ("qos", json!({"qos": [{"name": "a", "flags": ["ODD"]}]}), 500, Some(9207)),
            ("qos", json!({"qos": [{"name": "a", "usage_factor": 1e300}]}), 500, Some(9202)),
            ("qos", json!({"qos": [{"name": "a", "priority": -5}]}), 500, Some(9202)),
            ("associations", json!({"associations": [{"account": "lab"}]}), 500, Some(9200)),
            ("users_association", users(json!(many), json!(many)), 422, Some(9000)),
            ("users_association", users(json!("cy"), json!("none")), 500, Some(-1)),
            ("users_association", users(json!("ben"), json!("lab")), 304, None),
            ("accounts_association", json!({"association_condition": {"accounts": ["sub"]}}), 304, None),
            ("clusters", json!({"clusters": [{"name": "site"}]}), 200, None),
            ("clusters", json!({"clusters": [{"name": "other"}]}), 500, Some(2036)),
            ("wckeys", json!({"wckeys": [{"name": "a"}]}), 500, Some(2036)),
        ] {
            let got = accounts::post(&[path], &Query::default(), body, &world()).unwrap();
            let first = got.done.errors.first().map(|one| one.number);
            assert_eq!((got.done.status(), first, got.changes.len()), (status, number, 0), "{path}: {:?}", got.done);
        }
    }

    #[test]
    fn records_are_removed() {
        // The path, the account and user of the query, the status, and how many associations go.
        for (path, account, user, status, gone) in [
            ("user/Ben", "", "", 200, 2),
            ("user/none", "", "", 304, 0),
            ("account/sub", "", "", 200, 2),
            ("account/lab", "", "", 500, 0),
            ("qos/none", "", "", 200, 0),
            ("cluster/site", "", "", 500, 0),
            ("associations", "", "", 422, 0),
            ("association", "", "ben", 422, 0),
            ("association", "lab", "ben", 500, 0),
            ("association", "sub", "ben", 200, 1),
            ("association", "sub", "ann", 304, 0),
            ("association", "lab", "ann", 200, 1),
            ("associations", "sub", "", 200, 2),
        ] {
            let (before, mut after) = (world(), world());
            let query = Query(vec![("account".to_owned(), account.to_owned()), ("user".to_owned(), user.to_owned())]);
            let all = before.book.associations_all().map(|one| &**one);
            let all = all.filter(|one| account.is_empty() || one.account == account);
            let meant: Vec<_> = all.filter(|one| user.is_empty() || one.user.as_deref() == Some(user)).collect();
            let segments: Vec<_> = path.split('/').collect();
            let done = made(&mut after, accounts::delete(&segments, &query, &meant, &before).unwrap());
            let fewer = before.book.associations_all().count() - after.book.associations_all().count();
            assert_eq!((done.status(), fewer), (status, gone), "{path} {account} {user}");
            let ann = after.book.user("ann").unwrap();
            assert_eq!((ann.admin, ann.coordinates.len()), (AdminLevel::Operator, 1));
        }
    }

    #[test]
    fn a_refusal_replaces_the_fields() {
        let got = accounts::refused(Answer::of(json!({"removed_users": ["a"]})), &Refusal::AccessDenied);
        assert_eq!((got.status(), got.errors[0].number, got.fields.len()), (500, 2002, 0));
    }
}
