//! Reports the sessions that are idle or unused, and has the last word on whether one gives way. See [`crate::idle`].
//! See ADR 0052.

use gpun_core::command::JobEvent;
use gpun_core::desired::Desired;

use crate::agent::Key;
use crate::idle::{self, Idleness, Work};
use crate::shimlink::ShimCommand;
use crate::{Act, Node, Now};

/// A job that may sleep. The fields other than `idleness` are those of [`gpun_core::desired::DesiredJob`].
#[derive(Clone, Debug)]
pub(crate) struct Session {
    idle_s: Option<u64>,
    yield_s: Option<u64>,
    /// The document's `is_unused`, or what has been reported since.
    is_marked: bool,
    gives_way: bool,
    step_count: usize,
    idleness: Idleness,
}

impl Session {
    fn is_unused(&self) -> bool {
        self.yield_s.is_some_and(|yield_s| self.idleness.is_unused(yield_s))
    }

    fn look_every_ms(&self) -> u64 {
        idle::look_every_ms(self.idle_s.into_iter().chain(self.yield_s).min().unwrap_or(u64::MAX))
    }

    pub(crate) fn note_save(&mut self, result: &JobEvent) {
        if self.gives_way && matches!(result, JobEvent::NotSaved { .. }) {
            self.idleness.set_unsavable(true);
        }
    }
}

impl<L> Node<L> {
    /// Returns the running sessions, each with the interval in milliseconds at which it needs an [`Event::Worked`].
    pub fn sessions(&self) -> impl Iterator<Item = (Key, u64)> {
        let running = self.sessions.iter().filter(|(key, _)| self.runs(**key));
        running.map(|(key, session)| (*key, session.look_every_ms()))
    }

    /// Counts the sessions that have a step as in use.
    pub(crate) fn note_steps(&mut self, now: Now) {
        let Some(desired) = &self.desired else { return };
        for job in &desired.jobs {
            if !job.steps.is_empty()
                && let Some(session) = self.sessions.get_mut(&Key::of(job))
            {
                session.idleness.in_use(now.boot_ms);
            }
        }
    }

    /// Reports a session that has been idle for long enough, and tells its user.
    pub(crate) fn on_work_reading(&mut self, key: Key, work: Work, now: Now) -> Vec<Act<L>> {
        self.note_steps(now);
        let saved_ms = if self.checkpoint_begun_ms.contains_key(&key) {
            Some(now.boot_ms)
        } else {
            self.checkpoint_ended_ms.get(&key).copied()
        };
        let Some(session) = self.sessions.get_mut(&key) else { return Vec::new() };
        // The save itself takes CPU and GPU time.
        if session.gives_way {
            return Vec::new();
        }
        let idle_s = session.idle_s.unwrap_or(u64::MAX);
        let is_idle = session.idleness.is_over(work, saved_ms, idle_s, now.boot_ms);
        self.report_use(key);
        // Only a controller can put the session to sleep. Without one, the notice would be false.
        if !is_idle || !self.linked {
            return Vec::new();
        }
        let job = key.job;
        let minutes = idle_s.div_ceil(60);
        self.queue_reports(vec![key.report(JobEvent::Idle)]);
        let text = format!(
            "{{time}}: session {job} has been idle for {minutes} min, and is saved to free its node. `ssh gpun-{job}` wakes it."
        );
        vec![Act::Order(key, ShimCommand::Notice { text })]
    }

    /// Notes that a person has acted in a session.
    pub fn note_input(&mut self, key: Key, now: Now) {
        if let Some(session) = self.sessions.get_mut(&key) {
            session.idleness.note_activity(now.boot_ms);
            self.report_use(key);
        }
    }

    /// Reports whether a session is unused, if the controller believes otherwise.
    fn report_use(&mut self, key: Key) {
        let Some(session) = self.sessions.get_mut(&key) else { return };
        let is_unused = session.is_unused();
        if std::mem::replace(&mut session.is_marked, is_unused) != is_unused {
            self.queue_reports(vec![key.report(JobEvent::Unused(is_unused))]);
        }
    }

    /// Removes from a document the orders to give way for sessions that have been used meanwhile.
    pub(crate) fn keep_used_sessions(&self, desired: &mut Desired) {
        for job in &mut desired.jobs {
            if job.gives_way && !self.sessions.get(&Key::of(job)).is_some_and(Session::is_unused) {
                job.gives_way = false;
                job.returns = false;
            }
        }
    }

    /// Replaces the sessions with the document's. A session that stays keeps its idle time.
    pub(crate) fn update_sessions(&mut self, desired: &Desired) {
        let previous = std::mem::take(&mut self.sessions);
        for job in &desired.jobs {
            if job.idle_s.is_none() && job.yield_s.is_none() && !job.is_unused {
                continue;
            }
            let key = Key::of(job);
            let mut session = Session {
                idle_s: job.idle_s,
                yield_s: job.yield_s,
                is_marked: job.is_unused,
                gives_way: job.gives_way,
                step_count: job.steps.len(),
                idleness: previous.get(&key).map(|session| session.idleness).unwrap_or_default(),
            };
            // A connection whose client has vanished prevents a save until its step ends.
            if previous.get(&key).is_some_and(|before| before.step_count > session.step_count) {
                session.idleness.set_unsavable(false);
            }
            self.sessions.insert(key, session);
            // A mark that a new step has reset waits for the next reading, because that step may bring input.
            if job.is_unused {
                self.report_use(key);
            }
        }
        self.checkpoint_ended_ms.retain(|key, _| self.sessions.contains_key(key));
    }

    /// Updates and stores [`crate::agent::Sent::stays_whole`]. A withdrawn order leaves it set, since its dump may run on.
    pub(crate) fn protect_jobs_that_may_stay(&mut self) -> Vec<Act<L>> {
        let view = &mut self.ledger.view;
        let mut changed = Vec::new();
        for (&key, held) in &view.held {
            let mut stays_whole = held.done.stays_whole;
            if held.wish.returns && self.desired.is_some() {
                stays_whole = self.sessions.get(&key).is_none_or(|session| session.gives_way);
            }
            if (stays_whole && view.eviction_of(key, &held.wish).is_none()) != held.done.stays_whole {
                changed.push(key);
            }
        }
        for key in &changed {
            if let Some(held) = view.held.get_mut(key) {
                held.done.stays_whole = !held.done.stays_whole;
            }
        }
        changed.into_iter().filter_map(|key| self.store_record(key)).collect()
    }
}

#[cfg(test)]
mod tests {
    use gpun_core::TimeMs;
    use gpun_core::desired::DesiredJob;

    use super::*;
    use crate::Event;
    use crate::agent::Eviction;
    use crate::agent::tests::{document, job};
    use crate::ledger::{Record, Saved};

    fn start_node(job: DesiredJob, now: Now) -> Node<()> {
        let key = Key::of(&job);
        let mut node = Node::new(1, TimeMs(0), vec![Saved { key, record: Record::default(), exit: None }], 1);
        node.on(Event::Running { key, started: now.wall, since_ms: 1 }, now);
        node.on(Event::Linked, now);
        node.on(Event::Sync(document(vec![job]), Vec::new()), now);
        node
    }

    /// Plays one event in each minute: `.` nothing, `c` 2 % of a CPU, `p` the same with a connection, `g` GPU work, `i`
    /// input, `o` the order to give way, `f` a failed save, `d` a drain. Returns what the node does in each: it reports
    /// `U` unused or `u` used, saves the session `W` whole, or `H` allows harm to it.
    fn play(minutes: &str) -> String {
        let key = Key::new(7, 1);
        let listed = DesiredJob { yield_s: Some(120), ..job(key) };
        let ordered = DesiredJob { is_unused: true, gives_way: true, returns: true, ..listed.clone() };
        let sync = |job: &DesiredJob| Event::Sync(document(vec![job.clone()]), Vec::new());
        let mut now = Now { boot_ms: 1, wall: TimeMs(1) };
        let mut node = start_node(listed.clone(), now);
        let mut work = Work::default();
        let mut answers = String::new();
        for letter in minutes.chars() {
            now.boot_ms += 60_000;
            node.on(Event::Answered(now.boot_ms), now);
            match letter {
                'c' | 'p' => work.cpu_us += 1_200_000,
                'g' => work.gpu += 1,
                'i' => node.note_input(key, now),
                'o' => drop(node.on(sync(&ordered), now)),
                'f' => {
                    node.on(Event::Kept(key, JobEvent::NotSaved { why: String::new() }), now);
                    node.on(sync(&listed), now);
                }
                'd' => node.ledger.view.leave = Some(Eviction::Saved { within_s: 600 }),
                _ => {}
            }
            if letter == 'p' {
                node.sessions.get_mut(&key).unwrap().idleness.in_use(now.boot_ms);
            }
            node.on(Event::Worked(key, work), now);
            let mut answer = '.';
            for report in node.next_message().into_iter().flat_map(|(_, reports)| reports) {
                if let JobEvent::Unused(is_unused) = report.event {
                    answer = if is_unused { 'U' } else { 'u' };
                }
            }
            for act in node.turn(now).0 {
                if let Act::Save(_, record) = act
                    && record.done.released_ms.is_some()
                {
                    answer = if record.done.stays_whole { 'W' } else { 'H' };
                }
            }
            answers.push(answer);
        }
        answers
    }

    #[test]
    fn a_batch_job_that_may_stay_is_saved_only_whole() {
        let key = Key::new(7, 1);
        let now = Now { boot_ms: 1, wall: TimeMs(1) };
        let mut node = start_node(DesiredJob { returns: true, ..job(key) }, now);
        node.turn(now);
        let done = &node.ledger.view.held[&key].done;
        assert!(done.released_ms.is_some() && done.stays_whole);
    }

    #[test]
    fn only_a_session_that_is_still_unused_is_saved_and_only_a_drain_may_harm_it() {
        let rows = [
            (".ppp", "..U."),
            ("...c..", "..Uu.U"),
            (".g.i..", ".....U"),
            ("...o", "..UW"),
            ("...io", "..Uuu"),
            ("...oi", "..UWu"),
            ("...od", "..UWH"),
            ("...of...i..", "..UW......U"),
        ];
        for (minutes, expected) in rows {
            assert_eq!(play(minutes), expected, "{minutes}");
        }
    }
}
