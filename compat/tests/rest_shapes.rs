//! The table of the REST interface: operations, versions of fields, and the OpenAPI document.

use std::collections::BTreeSet;

use gpun_compat::rest::{
    Version,
    shapes::{self, Operation},
};
use serde_json::{Value, json};

fn find(version: u8, request: &str) -> Option<&'static Operation> {
    let (method, path) = request.split_once(' ').unwrap();
    shapes::operation(Version(version), method, &path.split('/').collect::<Vec<_>>())
}

fn misfits(version: u8, request: &str, document: &Value) -> Vec<String> {
    find(version, request).unwrap().misfits(Version(version), document.as_object().unwrap())
}

fn fitted(version: u8, request: &str, document: &Value) -> Value {
    let mut document = document.clone();
    find(version, request).unwrap().fit(Version(version), document.as_object_mut().unwrap());
    assert_eq!(misfits(version, request, &document), [""; 0]);
    document
}

#[test]
fn the_table_parses_and_names_only_its_own_schemas() {
    assert_eq!(shapes::flaw(), None);
}

#[test]
fn operations_exist_in_their_versions() {
    for (request, versions) in [
        ("GET slurm/job/17", &[42, 43, 44, 45][..]),
        ("DELETE slurmdb/qos/high", &[42, 43, 44, 45]),
        ("POST slurm/reservation", &[43, 44, 45]),
        ("GET slurm/resources/17", &[44, 45]),
        ("GET slurm/conf", &[45]),
        ("GET slurm/job", &[]),
        ("GET slurm/job/17/more", &[]),
        ("GET slurm/reconfigure", &[]),
        ("PUT slurm/jobs", &[]),
        ("GET SLURM/ping", &[]),
    ] {
        let found: Vec<_> = (42..=45).filter(|version| find(*version, request).is_some()).collect();
        assert_eq!(found, versions, "{request}");
    }
}

#[test]
fn a_literal_segment_is_preferred() {
    let submitted = json!({"job_submit_user_msg": "", "job_id": 17});
    assert!(misfits(42, "POST slurm/job/submit", &submitted).is_empty());
    assert!(!misfits(42, "POST slurm/job/17", &submitted).is_empty());
}

#[test]
fn fields_of_other_versions_are_removed() {
    let all = json!({"jobs": [{"name": "a", "power": {"flags": []}, "stdout_expanded": "o", "job_resources": null}]});
    let keys = |version| {
        let job = &fitted(version, "GET slurm/jobs", &all)["jobs"][0];
        job.as_object().unwrap().keys().cloned().collect::<Vec<_>>().join(" ")
    };
    assert_eq!(keys(42), "job_resources name power");
    assert_eq!(keys(43), "job_resources name power stdout_expanded");
    assert_eq!(keys(45), "job_resources name stdout_expanded");

    let ended = json!({"jobs": [{"steps": [{"pid": "1", "step": {"name": "batch", "stdout": "o"}}]}]});
    let step = |version| fitted(version, "GET slurmdb/jobs", &ended)["jobs"][0]["steps"][0].clone();
    assert_eq!(step(42), json!({"pid": "1", "step": {"name": "batch"}}));
    assert_eq!(step(45), json!({"step": {"name": "batch", "stdout": "o"}}));
}

#[test]
fn values_take_the_form_of_the_version() {
    let partitions = json!({"partitions": [{"cpus": {"task_binding": 0}, "select_type": ["CORE"]}]});
    assert_eq!(fitted(44, "GET slurm/partitions", &partitions), partitions);
    let newest = json!({"partitions": [{"cpus": {"task_binding": []}, "select_type": ["CR_CORE"]}]});
    assert_eq!(fitted(45, "GET slurm/partitions", &partitions), newest);
    assert_eq!(fitted(45, "GET slurm/partitions", &newest), newest);

    let jobs =
        |word| json!({"jobs": [{"job_resources": {"select_type": [word], "nodes": {"select_type": ["ONE_ROW"]}}}]});
    assert_eq!(fitted(45, "GET slurm/job/17", &jobs("CORE")), jobs("CR_CORE"));

    let diag = |sum: i64| json!({"statistics": {"schedule_cycle_sum": sum}});
    assert_eq!(fitted(43, "GET slurm/diag", &diag(7)), diag(7));
    assert_eq!(fitted(43, "GET slurm/diag", &diag(1 << 40)), diag(i32::MAX.into()));
    assert_eq!(fitted(44, "GET slurm/diag", &diag(1 << 40)), diag(1 << 40));
}

#[test]
fn misfits_have_their_paths() {
    let mut jobs = json!({"jobs": [
        {"colour": "red", "job_id": 1_i64 << 31, "job_state": "RUNNING"},
        {"name": null, "submit_line": "", "time_limit": {"set": 1}},
    ]});
    let expected = [
        "jobs[0].colour: not in v0.0.42",
        "jobs[0].job_id: 2147483648 is not an integer of 32 bits",
        "jobs[0].job_state: \"RUNNING\" is not a list",
        "jobs[1].name: null is not a text",
        "jobs[1].submit_line: not in v0.0.42",
        "jobs[1].time_limit.set: 1 is not a boolean",
    ];
    assert_eq!(misfits(42, "GET slurm/jobs", &jobs), expected);
    find(42, "GET slurm/jobs").unwrap().fit(Version(42), jobs.as_object_mut().unwrap());
    assert_eq!(jobs["jobs"][0]["colour"], "red");
    assert!(misfits(45, "GET slurm/conf", &json!({"slurm_conf": {"Anything": [1]}})).is_empty());
}

#[test]
fn the_document_has_the_names_that_clients_expect() {
    let document = shapes::openapi("24.11.5");
    assert_eq!(document["info"]["version"], "Slurm-24.11.5&openapi/slurmctld&openapi/slurmdbd");
    let (paths, schemas) = (&document["paths"], &document["components"]["schemas"]);
    assert_eq!(paths["/slurm/v0.0.42/jobs/"]["get"]["operationId"], "slurm_v0042_get_jobs");
    assert_eq!(paths["/slurmdb/v0.0.45/qos/{qos}"]["get"]["operationId"], "slurmdb_v0045_get_single_qos");
    assert!(paths["/slurm/v0.0.44/conf"].is_null());
    assert!(schemas["v0.0.42_job_info"]["properties"]["submit_line"].is_null());
    assert_eq!(schemas["v0.0.44_job_info"]["properties"]["submit_line"]["type"], "string");
    assert_eq!(schemas["v0.0.42_job_res"]["nullable"], true);

    let mut ids = BTreeSet::new();
    for operation in paths.as_object().unwrap().values().flat_map(|path| path.as_object().unwrap().values()) {
        assert!(ids.insert(operation["operationId"].as_str().unwrap()), "{operation}");
    }
    for rest in document.to_string().split("#/components/schemas/").skip(1) {
        let name = rest.split('"').next().unwrap();
        assert!(schemas[name].is_object(), "{name}");
    }
}
