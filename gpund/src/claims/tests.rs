use std::fs;

use gpun_proto::pb::{Guest, OwnerDrain, OwnerLeave, OwnerRelease, OwnerResume};
use proptest::prelude::*;

use super::*;
use crate::eviction;
use crate::sys::device::Device;

const GPUS: u32 = 4;

fn drain(gpus: &[u32], leave: OwnerLeave, within_s: u64) -> OwnerDrain {
    OwnerDrain { leave: leave.into(), within_s, gpus: gpus.to_vec(), ..OwnerDrain::default() }
}

fn named(name: &str, gpus: &[u32]) -> OwnerClaim {
    OwnerClaim { name: name.to_owned(), drain: Some(drain(gpus, OwnerLeave::Saved, 60)), ..OwnerClaim::default() }
}

fn with_share(request: OwnerClaim, cpus: u32, memory_mib: u64) -> Ask {
    Ask::Claim(OwnerClaim { share: Some(OwnerShare { cpus, memory_mib }), ..request })
}

fn moment(now_ms: u64) -> Moment<'static> {
    Moment { now: TimeMs(now_ms), boot: "first", start_ticks: &|pid| (pid == 7).then_some(70) }
}

fn claims_of(asks: impl IntoIterator<Item = Ask>) -> Claims {
    asks.into_iter().fold(Claims::default(), |claims, ask| claims.after(ask, GPUS, 0, &moment(1000)).unwrap())
}

#[derive(Clone, Debug)]
enum Step {
    Drain(Vec<u32>),
    Resume,
    Claim { name: u8, gpus: Vec<u32>, has_share: bool, has_holder: bool },
    Release(u8),
    Restart,
}

fn steps() -> impl Strategy<Value = Vec<(Step, bool)>> {
    let gpus = || prop::collection::vec(0..GPUS, 0..3);
    let step = prop_oneof![
        1 => gpus().prop_map(Step::Drain),
        1 => Just(Step::Resume),
        3 => (0..4_u8, gpus(), any::<(bool, bool)>())
            .prop_map(|(name, gpus, (has_share, has_holder))| Step::Claim { name, gpus, has_share, has_holder }),
        3 => (0..4_u8).prop_map(Step::Release),
        1 => Just(Step::Restart),
    ];
    prop::collection::vec((step, any::<bool>()), 0..16)
}

/// What each name has, of which `None` is the whole machine, and whether it has a holder.
type Model = BTreeMap<String, (Option<BTreeSet<u32>>, bool)>;

/// Applies a step to the model, and returns its request.
fn follow(step: Step, model: &mut Model) -> Ask {
    match step {
        Step::Drain(gpus) => {
            let (taken, _) = model.entry(DRAIN_CLAIM.to_owned()).or_insert((Some(BTreeSet::new()), false));
            *taken = taken.take().filter(|_| !gpus.is_empty()).map(|old| old.into_iter().chain(gpus.clone()).collect());
            Ask::Drain(drain(&gpus, OwnerLeave::Saved, 60))
        }
        Step::Resume => {
            if model.remove(DRAIN_CLAIM).is_none() {
                model.retain(|_, (_, has_holder)| !*has_holder);
            }
            Ask::Resume(OwnerResume {})
        }
        Step::Claim { name, gpus, has_share, has_holder } => {
            let earlier = model.remove(&name.to_string()).map_or(Some(BTreeSet::new()), |(taken, _)| taken);
            let taken = earlier
                .filter(|_| has_share || !gpus.is_empty())
                .map(|old| old.into_iter().chain(gpus.clone()).collect());
            model.insert(name.to_string(), (taken, has_holder));
            let holder_pid = if has_holder { std::process::id() } else { 0 };
            let request = OwnerClaim { holder_pid, ..named(&name.to_string(), &gpus) };
            if has_share { with_share(request, 1, 1) } else { Ask::Claim(request) }
        }
        Step::Release(name) => {
            model.remove(&name.to_string());
            Ask::Release(OwnerRelease { name: name.to_string() })
        }
        Step::Restart => Ask::Look(gpun_proto::pb::OwnerLook {}),
    }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 48, rng_seed: prop::test_runner::RngSeed::Fixed(1), ..ProptestConfig::default() })]

    #[test]
    fn the_machine_withholds_the_union_through_restarts_and_beside_a_silent_daemon(steps in steps()) {
        let dir = tempfile::tempdir().unwrap();
        let mut daemon = ClaimStore::open(dir.path());
        let mut model = Model::new();
        for (step, is_offline) in steps {
            if matches!(step, Step::Restart) {
                daemon = ClaimStore::open(dir.path());
            }
            let mut offline = ClaimStore::open(dir.path());
            let store = if is_offline { &mut offline } else { &mut daemon };
            let refusal = store.apply(follow(step, &mut model), &GpuSet::default(), GPUS, 0).err();
            prop_assert!(refusal.is_none_or(|why| why.contains("no claim is named") || why.contains("already yours")));
            daemon.refresh();

            let notice = daemon.claims().notice();
            prop_assert!(daemon.claims().0.keys().eq(model.keys()));
            for gpu in 0..GPUS {
                let is_claimed = model.values().any(|(gpus, _)| gpus.as_ref().is_none_or(|gpus| gpus.contains(&gpu)));
                let is_withheld = notice.as_ref().is_some_and(|notice| notice.gpus.is_empty() || notice.gpus.contains(gpu));
                prop_assert_eq!(is_withheld, is_claimed);
                prop_assert_eq!(daemon.claims().eviction_of(&[gpu].into()).is_some(), is_claimed);
            }
            let is_whole = model.values().any(|(gpus, _)| gpus.is_none());
            prop_assert_eq!(daemon.claims().eviction_of(&BTreeSet::new()).is_some(), is_whole);
        }
    }
}

#[test]
fn a_claim_ends_with_its_time_its_process_or_its_boot() {
    let claims = claims_of([
        Ask::Drain(OwnerDrain { for_s: 1, ..OwnerDrain::default() }),
        Ask::Claim(named("named", &[0])),
        Ask::Claim(OwnerClaim { ends_with_boot: true, ..named("slurm", &[1]) }),
        Ask::Claim(OwnerClaim { holder_pid: 7, ..named("take", &[2]) }),
    ]);
    let rows = [
        (moment(1999), "drain named slurm take"),
        (moment(2000), "named slurm take"),
        (Moment { start_ticks: &|_| Some(71), ..moment(0) }, "drain named slurm"),
        (Moment { boot: "second", ..moment(0) }, "drain named"),
    ];
    for (moment, expected) in rows {
        assert_eq!(claims.without_ended(&moment).0.into_keys().collect::<Vec<_>>().join(" "), expected);
    }
}

#[test]
fn a_name_that_is_no_plain_file_name_or_is_gpunions_own_is_refused() {
    for name in ["", "../policy", ".hidden", "a b", "é", "drain", "shutdown", &"a".repeat(65)] {
        assert!(Claims::default().after(Ask::Claim(named(name, &[])), GPUS, 0, &moment(0)).is_err(), "{name}");
    }
}

#[test]
fn a_share_displaces_the_newest_jobs_that_do_not_fit_and_those_bound_to_cpus() {
    let key = |job| Key::new(job, 1);
    let tenant = |job: u32, cpus, memory, gpus: &[u32]| {
        let gpus = gpus.iter().copied().collect();
        (key(job), Tenant { came: TimeMs(job.into()), cpus, memory, gpus, ..Tenant::default() })
    };
    let mut tenants = BTreeMap::from([tenant(1, 2, 400, &[0]), tenant(2, 2, 100, &[1]), tenant(3, 2, 100, &[])]);
    let machine = || LendingRoom::new(8, MemoryMib(1000));
    // Each row has the share's GPUs, CPUs and memory, and the jobs that are in its way.
    let rows: [(&[u32], u32, u64, &[u32]); 5] =
        [(&[], 2, 400, &[]), (&[], 4, 0, &[3]), (&[], 1, 700, &[1]), (&[0], 4, 800, &[1]), (&[], 9, 0, &[1, 2, 3])];
    for (gpus, cpus, memory_mib, expected) in rows {
        let claims = claims_of([with_share(named("slurm", gpus), cpus, memory_mib)]);
        let guest = |(key, tenant): (&Key, &Tenant)| Guest {
            job_id: key.job.0,
            attempt: 1,
            gpus: tenant.gpus.iter().copied().collect(),
            ..Guest::default()
        };
        let mut answer = OwnerAnswer { guests: tenants.iter().map(guest).collect(), ..OwnerAnswer::default() };
        claims.describe(&mut answer, &claims.displaced(machine, &tenants));
        assert_eq!(answer.claims[0].jobs, expected, "{gpus:?} {cpus} {memory_mib}");
    }
    tenants.get_mut(&key(2)).unwrap().last_cpu = Some(3);
    assert_eq!(claims_of([with_share(named("slurm", &[]), 1, 1)]).displaced(machine, &tenants), [key(2)].into());
    assert!(claims_of([Ask::Claim(named("take", &[3]))]).displaced(machine, &tenants).is_empty());
}

#[test]
fn each_job_leaves_on_the_terms_of_the_claims_on_its_own_gpus() {
    let claim = |name, gpu, leave, within_s| {
        Ask::Claim(OwnerClaim { drain: Some(drain(&[gpu], leave, within_s)), ..named(name, &[]) })
    };
    let claims = claims_of([
        claim("a", 0, OwnerLeave::Killed, 0),
        claim("b", 1, OwnerLeave::Saved, 160),
        claim("c", 2, OwnerLeave::Saved, 5),
        Ask::Drain(OwnerDrain::default()),
    ]);
    // Each row has the GPUs that have a job, the terms for some GPUs, and the jobs that get the other grace.
    let rows: [(&[u32], _, &[u32], _); 3] = [
        (&[0, 1, 3], (Some(Eviction::Killed), vec![0]), &[1], Some(160)),
        (&[1, 2, 3], (Some(Eviction::Saved { within_s: 5 }), vec![2]), &[1], Some(160)),
        (&[3], (None, vec![]), &[], None),
    ];
    for (used, urgent, others, grace_s) in rows {
        let attempts = used.iter().map(|gpu| (Key::new(*gpu, 1), BTreeSet::from([*gpu]))).collect::<Vec<_>>();
        let terms = claims.leaving(attempts.iter().map(|(key, gpus)| (*key, gpus)), BTreeMap::new());
        assert_eq!((terms.urgent, terms.urgent_gpus.into_iter().collect()), urgent);
        assert_eq!(
            (terms.others, terms.others_grace_s),
            (others.iter().map(|gpu| Key::new(*gpu, 1)).collect(), grace_s)
        );
    }
}

#[test]
fn a_device_file_names_its_gpu_and_an_unknown_one_the_whole_machine() {
    let unit = |minor| GpuUnit {
        devices: vec![Device { path: format!("/dev/nvidia{minor}").into(), is_block: false, major: 195, minor }],
        ..GpuUnit::default()
    };
    let found = GpuSet { units: vec![unit(3), unit(0)], ..GpuSet::default() };
    for (file, gpus, has_share) in [("/dev/nvidia0", vec![1], true), ("/dev/nvidia1", vec![], false)] {
        let mut request =
            OwnerClaim { gpu_files: vec![file.to_owned()], share: Some(OwnerShare::default()), ..named("slurm", &[]) };
        add_gpus_by_file(&mut request, &found);
        assert_eq!((request.drain.unwrap().gpus, request.share.is_some()), (gpus, has_share));
    }
}

#[test]
fn the_drain_of_a_released_version_holds_and_a_damaged_file_closes_the_machine() {
    let dir = tempfile::tempdir().unwrap();
    let released = r#"{"since_ms":5,"until_ms":null,"uid":0,"reason":"fan","gpus":[1],"leave":null}"#;
    fs::write(eviction::file(dir.path()), released).unwrap();
    assert_eq!(read(dir.path()).notice().unwrap().gpus.iter().collect::<Vec<_>>(), [1]);

    fs::write(eviction::file(dir.path()), "{").unwrap();
    let mut store = ClaimStore::open(dir.path());
    assert!(store.claims().notice().unwrap().gpus.is_empty() && store.claims().eviction_of(&[1].into()).is_none());
    store.apply(Ask::Resume(OwnerResume {}), &GpuSet::default(), GPUS, 0).unwrap();
    assert!(read(dir.path()).is_empty());
}

#[test]
fn a_claim_that_cannot_be_written_is_refused_and_a_shutdowns_is_not_written() {
    let dir = tempfile::tempdir().unwrap();
    let mut store = ClaimStore::open(dir.path());
    fs::write(dir.path().join("claims"), "").unwrap();
    assert!(store.apply(Ask::Claim(named("a", &[])), &GpuSet::default(), GPUS, 0).is_err());
    assert!(store.claims().is_empty());

    store.apply(Ask::Shutdown(OwnerDrain::default()), &GpuSet::default(), GPUS, 0).unwrap();
    store.refresh();
    assert!(!store.claims().is_empty() && read(dir.path()).is_empty());
}
