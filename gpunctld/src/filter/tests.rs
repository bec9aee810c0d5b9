//! Runs scripts in this process. The values that they expect are those that they see in Slurm 24.11.

use std::{fs, rc::Rc};

use gpun_compat::{option::Context, rest::submit::of_script};
use gpun_core::{
    MemoryMib, State, TimeLimit, TimeMs,
    command::JobChange,
    job::Owner,
    reservation::{Reservation, ReservationFlag},
    spec::JobSpec,
    testing,
};
use tempfile::TempDir;

use super::{
    constants::error_text,
    script::ScriptRunner,
    shown, update,
    verdict::{Component, FilterRefusal, JobFiles, apply_to_change},
    wire::{self, Call, Datum, Verdict},
};

const ENVIRONMENT: &[u8] = b"A=1\0B=2";

struct Site {
    folder: TempDir,
    runner: ScriptRunner,
}

/// A job after the filter has accepted it.
struct Accepted {
    spec: JobSpec,
    files: JobFiles,
    messages: Vec<String>,
}

impl Site {
    fn new() -> Self {
        let runner = ScriptRunner::new(Rc::new(|topic: String, key: String| match topic.as_str() {
            "environment" => Ok(shown::environment(ENVIRONMENT)),
            _ => Ok(shown::answer(&State::default(), &topic, &key)),
        }));
        Self { folder: tempfile::tempdir().unwrap(), runner }
    }

    /// Writes the script and calls it. The call and the verdict are encoded as they are between the processes.
    fn call(&mut self, source: &str, request: Datum, job: Datum) -> Verdict {
        let path = self.folder.path().join("job_submit.lua");
        fs::write(&path, source).unwrap();
        let path = path.to_str().unwrap().to_owned();
        let call = Call { path, cluster: "campus".to_owned(), request, job, partitions: Vec::new(), uid: 7 };
        let verdict = self.runner.call(&wire::parse::<Call>(&wire::frame(&call)[4..]).unwrap());
        wire::parse(&wire::frame(&verdict)[4..]).unwrap()
    }

    /// Submits a job with these options to a `slurm_job_submit` with this body.
    fn submit(&mut self, options: &str, body: &str) -> Result<Accepted, FilterRefusal> {
        let mut spec = request(options);
        let mut files = JobFiles { script: b"#!/bin/sh\n".to_vec(), environment: ENVIRONMENT.to_vec() };
        let mut component = Component { spec: &mut spec, offset: None, messages: Vec::new() };
        let description = component.description(&State::default(), &Owner::default(), &files);
        let source = format!("function slurm_job_submit(d, parts, uid) {body} end");
        component.apply(&mut files, self.call(&source, description, Datum::Nil))?;
        let messages = component.messages;
        Ok(Accepted { spec, files, messages })
    }
}

/// Returns the request that `sbatch` makes of these options.
fn request(options: &str) -> JobSpec {
    let zone = jiff::tz::TimeZone::UTC;
    let context = Context { now_s: 0, zone: &zone, is_root: true };
    let script = format!("#!/bin/sh\n#SBATCH -J name {options}\ntrue\n");
    let mut spec = of_script(script, "/tmp", Vec::new(), &context).unwrap().spec;
    spec.work_dir = "/tmp".to_owned();
    spec
}

#[test]
fn a_script_sees_slurms_values() {
    let cases = [
        ("", "d.time_limit == slurm.NO_VAL and d.min_nodes == slurm.NO_VAL and d.num_tasks == slurm.NO_VAL"),
        ("", "d.cpus_per_task == slurm.NO_VAL16 and d.shared == 65534 and d.requeue == 65534 and d.min_cpus == 1"),
        ("", "d.pn_min_memory == slurm.NO_VAL64 and d.min_mem_per_cpu == nil and d.min_mem_per_node == nil"),
        ("", "d.partition == nil and d.gres == nil and d.features == nil and d.array_inx == nil and d.argc == 0"),
        ("", "d.nice == slurm.NO_VAL and d.begin_time == 0 and d.mail_type == 0 and d.std_in == '/dev/null'"),
        ("", "d.environment.A == '1' and d.environment.C == nil and slurm.CLUSTER_NAME == 'campus' and uid == 7"),
        ("", "slurm.jobs['1'] == nil and slurm.reservations.r == nil and slurm.get_qos_priority('x') == nil"),
        ("-N2-3 -n4 -c2", "d.min_nodes == 2 and d.max_nodes == 3 and d.min_cpus == 8 and d.pn_min_cpus == 2"),
        ("-c3", "d.tres_per_task == 'cpu=3' and 'c' .. d.cpus_per_task == 'c3'"),
        ("--mem=1G", "d.pn_min_memory == 1024 and d.min_mem_per_node == 1024 and d.min_mem_per_cpu == nil"),
        ("--mem-per-cpu=100", "d.pn_min_memory >= slurm.MEM_PER_CPU and d.min_mem_per_cpu == 100"),
        ("--gpus=2 --cpus-per-gpu=2", "d.tres_per_job == 'gres/gpu:2' and d.cpus_per_tres == 'gres/gpu:2'"),
        ("--gres=gpu --mem-per-gpu=100", "d.gres == 'gres/gpu' and d.mem_per_tres == 'gres/gpu:100'"),
        ("--gpus-per-node=v100:1", "d.gres == 'gres/gpu:v100:1' and d.tres_per_node == d.gres"),
        ("-n2 --gpus-per-task=1", "d.tres_per_task == 'gres/gpu=1' and d.tres_bind == 'gres/gpu:per_task:1'"),
        ("-t 0 -H --nice=5", "d.time_limit == slurm.INFINITE and d.priority == 0 and d.nice == 2147483653"),
        ("--exclusive=user", "d.shared == slurm.JOB_SHARED_USER"),
        ("--exclusive --no-requeue -o o", "d.shared == 0 and d.requeue == 0 and d.std_out == '/tmp/o'"),
        ("-a 1-5%2 -x n[5-6] -C a|b", "d.array_inx == '1-5%2' and d.exc_nodes == 'n[5-6]' and d.features == 'a|b'"),
        ("--mail-type=ALL --spread-job", "d.mail_type == 1295 and d.bitflags & slurm.SPREAD_JOB ~= 0"),
        ("", "slurm.time_str2mins('1:00:01') == 61 and slurm.time_str2mins('x') == -2"),
        ("", "slurm.time_str2mins(d.comment) == -2 and string.format('%u', 3) == '3'"),
        ("", "string.format('%d %s', 1.5, 'x') == '1 x' and table.getn({ unpack({ 1, 2 }) }) == 2"),
    ];
    let mut site = Site::new();
    for (options, condition) in cases {
        let result = site.submit(options, &format!("assert({condition})"));
        assert_eq!(result.err(), None, "{options}: {condition}");
    }
}

#[test]
fn a_script_sees_a_reservation() {
    let reservation = Reservation {
        end: TimeMs(1_800_000),
        nodes: vec!["n1".to_owned(), "n2".to_owned()],
        users: vec!["alice".to_owned(), "bob".to_owned()],
        flags: vec![ReservationFlag::Maint, ReservationFlag::SpecNodes],
        ..Reservation::default()
    };
    let source = "function slurm_job_submit(r)
        assert(r.flags == 32769 and r.full_nodes and r.duration == 30 and r.start_time == 0 and r.end_time == 1800)
        assert(r.node_cnt == 2 and r.node_list == 'n[1-2]' and r.users == 'alice,bob' and r.accounts == nil)
    end";
    assert_eq!(Site::new().call(source, shown::reservation(&reservation), Datum::Nil).failure, None);
}

#[test]
fn a_written_field_does_what_its_option_does() {
    let cases = [
        ("", "d.time_limit = '30' d.partition = 'a,b' d.account = 'x' d.qos = 'y'", "-t 30 -p a,b -A x -q y"),
        ("", "d.time_limit = 12.7 assert(d.time_limit == 12)", "-t 12"),
        ("-t 5", "d.time_limit = slurm.NO_VAL", ""),
        ("-t 5", "d.time_limit = slurm.INFINITE", "-t 0"),
        ("-C gpu --comment=x", "d.features = '' d.comment = nil", ""),
        ("-C a", "d.features = d.features .. '&(b|c)'", "-C a&(b|c)"),
        ("", "d.gres = 'gpu:1' assert(d.tres_per_node == 'gpu:1')", "--gres=gpu:1"),
        ("", "d.tres_per_node = 'gres:gpu:a100:2,gres/fpga=1'", "--gres=gpu:a100:2,fpga:1"),
        ("--mem=5", "d.min_mem_per_cpu = 500 assert(d.min_mem_per_node == nil)", "--mem-per-cpu=500"),
        ("--mem-per-cpu=5", "d.min_mem_per_cpu = 6 d.pn_min_memory = 500", "--mem=500"),
        ("--mem-per-cpu=100", "d.pn_min_memory = d.pn_min_memory", "--mem-per-cpu=100"),
        ("", "d.pn_min_memory = slurm.MEM_PER_CPU + 4096", "--mem-per-cpu=4096"),
        ("", "d.min_cpus = 4", "--mincpus=4"),
        ("", "d.min_cpus = 4 d.num_tasks = 4", "-n4"),
        ("-c4", "d.cpus_per_task = 2 d.tres_per_task = 'cpu=3'", "-c2"),
        ("--exclusive", "d.shared = slurm.JOB_SHARED_USER", "--exclusive --exclusive=user"),
        ("", "d.shared = 0 d.priority = 0 d.requeue = 0", "--exclusive -H --no-requeue"),
        ("-H", "d.priority = slurm.NO_VAL", ""),
        ("", "d.nice = slurm.NICE_OFFSET - 5", "--nice=-5"),
        ("", "d.mail_user = 'a@b' d.mail_type = slurm.MAIL_JOB_END", "--mail-type=END --mail-user=a@b"),
        ("", "d.bitflags = d.bitflags + slurm.KILL_INV_DEP", "--kill-on-invalid-dep=yes"),
        ("", "d.exc_nodes = 'n[2,1]' d.licenses = 'a:2' d.array_inx = '1-4%2'", "-x n1,n2 -L a:2 -a 1-4%2"),
        ("", "d.reboot = 0 d.burst_buffer = ''", ""),
    ];
    let mut site = Site::new();
    for (options, body, wanted) in cases {
        let accepted = site.submit(options, body).unwrap();
        assert_eq!((accepted.spec, accepted.messages), (request(wanted), Vec::new()), "{body}");
    }

    let body = "d.environment.A = nil d.environment.C = 3 d.script = d.script .. 'true'";
    let files = site.submit("", body).unwrap().files;
    assert_eq!(files.environment, b"B=2\0C=3\0");
    assert_eq!(files.script, b"#!/bin/sh\ntrue");
}

#[test]
fn no_failure_and_no_write_passes_in_silence() {
    let refused = [
        ("error('boom')", "job_submit.lua:1: boom"),
        ("if then", "job_submit.lua:1:"),
        ("slurm.log_user('%d', 'x')", "job_submit.lua:1: bad argument"),
        ("d.comment = {}", "comment cannot be set to a table"),
        ("d.time_limit = 'long'", "cannot set time_limit to \"long\": it is not a number"),
        ("d.gres = 'gpu:1:2:3'", "cannot set tres_per_node"),
        ("d.work_dir = 'here'", "absolute path"),
        ("d.shared = 3", "cannot set shared"),
        ("d.selinux_context = 'a:b'", "gpunion does not support this field"),
        ("d.environment['A=B'] = 1", "not the name of a variable"),
        ("d.comment = string.rep('x', 300 << 20)", "not enough memory"),
        ("local function f() return 1 + f() end f()", "stack overflow"),
    ];
    let mut site = Site::new();
    for (body, reason) in refused {
        let refusal = site.submit("", body).err().expect(body);
        assert!(refusal.number == 2090 && refusal.reason.contains(reason), "{body}: {refusal}");
    }
    for field in ["site_factor", "user_id", "bitflags", "no_such_field"] {
        let messages = site.submit("", &format!("d.{field} = 512")).unwrap().messages;
        assert_eq!(messages, [format!("warning: the value that job_submit.lua gave to {field} has no effect here")]);
    }
    let talkative = site.submit("", "for i = 1, 100000 do slurm.log_user('line') end").unwrap();
    assert!(talkative.messages.len() < 20_000);
}

#[test]
fn a_misspelt_error_name_gets_a_warning() {
    let warning = "warning: job_submit.lua has returned nothing, and slurm.ESLURM_TYPO does not exist";
    let mut site = Site::new();
    assert_eq!(site.submit("", "return slurm.ESLURM_TYPO").unwrap().messages, [warning]);
    for body in ["return", "return slurm.ESLURM_TYPO or slurm.SUCCESS", "return slurm.no_such_name"] {
        assert!(site.submit("", body).unwrap().messages.is_empty(), "{body}");
    }
}

#[test]
fn a_constraint_cannot_show_the_script_other_features_than_it_asks_for() {
    fn check(spec: &JobSpec) -> bool {
        shown::check_constraint(spec.features_text.as_deref(), &spec.features, &spec.feature_sets).is_ok()
    }
    for options in ["", "-C a,b", "-C a|b", "-C c&[a|b]"] {
        assert!(check(&request(options)), "{options}");
    }
    for (options, text) in [("-C gpu", Some("cpu")), ("-C gpu|big", Some("a|b")), ("-C gpu|big", None)] {
        assert!(!check(&JobSpec { features_text: text.map(str::to_owned), ..request(options) }), "{options}");
    }
}

#[test]
fn return_values_mean_what_they_mean_in_slurm() {
    let mut site = Site::new();
    for (value, number) in [("", 0), ("true", 0), ("slurm.SUCCESS", 0), ("slurm.ERROR", -1), ("'2051'", 2051)] {
        let refusal = site.submit("", &format!("return {value}")).err();
        assert_eq!(refusal.map_or(0, |refusal| refusal.number), number, "{value}");
    }
    let texts = [
        (-1, "Unspecified error"),
        (1, "Operation not permitted"),
        (2002, "Access/permission denied"),
        (8000, "Time limit specification required, but not provided"),
        (12345, "Unknown error 12345"),
    ];
    for (number, text) in texts {
        assert_eq!(error_text(number), text);
    }
}

#[test]
fn variables_last_until_the_script_changes() {
    let counting = "calls = (calls or 0) + 1 slurm.user_msg(calls)";
    let changed = format!("{counting};");
    let mut site = Site::new();
    for (body, calls) in [(counting, "1"), (counting, "2"), (changed.as_str(), "1")] {
        assert_eq!(site.submit("", body).unwrap().messages, [calls]);
    }
}

#[test]
fn a_script_sees_and_changes_an_update() {
    let state = State::default();
    let mut change = JobChange {
        time_limit: Some(TimeLimit::Seconds(1200)),
        memory_per_cpu: Some(MemoryMib(10)),
        qos: Some(String::new()),
        ..JobChange::default()
    };
    let source = "function slurm_job_modify(d, job, parts, uid)
        assert(d.time_limit == 20 and d.min_mem_per_cpu == 10 and d.qos == '' and d.name == nil)
        assert(d.min_cpus == slurm.NO_VAL and d.contiguous == slurm.NO_VAL16 and d.priority == slurm.NO_VAL)
        assert(job.job_id == 1 and job.job_state == 0 and job.nice == slurm.NICE_OFFSET and job.min_nodes == 1)
        d.time_limit, d.qos, d.comment, d.pn_min_memory, d.mail_user = slurm.NO_VAL, nil, '', 50, 'a@b'
    end";
    let description = Datum::record(&update::fields(&state, &Owner::default(), &change));
    let verdict = Site::new().call(source, description, shown::job(&state, &testing::job()));
    let mut messages = Vec::new();
    apply_to_change(&mut change, verdict, &mut messages).unwrap();
    let wanted =
        JobChange { comment: Some(String::new()), memory_per_node: Some(MemoryMib(50)), ..JobChange::default() };
    assert_eq!(change, wanted);
    assert_eq!(messages, ["warning: the value that job_submit.lua gave to mail_user has no effect here"]);
}
