"""The protocol of one fit: it finds its checkpoint, answers the node between two steps, and saves its result.

No public function here raises. If the ranks can no longer agree, the fit reports `declined`, all later calls do
nothing, and the training goes on.
"""

from __future__ import annotations

import contextlib
import os
import time
from collections.abc import Iterator, Mapping, Sequence
from typing import Any, Callable, NamedTuple

from . import (
    _comparison,
    _continuation,
    _hooks,
    _identity,
    _job,
    _logs,
    _own_saves,
    _ranks,
    _run_files,
    _store,
    _unattached,
)
from ._checkpoint import State
from ._door import Door, Request, note_unfinished_fit
from ._messages import TrainingError, explain, guard, say, say_once
from ._ranks import Ballot, Ranks, RanksError
from ._saves import Saves

# After shorter steps the ranks read a ballot one step after they cast it, so that none waits for another.
SHORT_STEP_MS = 2000
# A ballot costs each rank up to a millisecond, so after short steps several ranks cast one only about this often.
_BALLOT_INTERVAL_MS = 1000
# Steps may become longer at any time, so their number between two ballots is limited too.
STEPS_PER_BALLOT_MAX = 8
_WAIT_POLL_S = 0.05

Capture = Callable[[], State]

# A process has one report, so it has at most one live fit.
live: list[object] = []


def decline(kind: str, reason: str, what: str = "training") -> None:
    """Tells the user and the node that a training is not saved. This needs no other rank."""
    if not _job.active():
        return
    _unattached.settle()
    rank, size = _ranks.world()
    if rank == 0:
        say_once(f"this {what} is not saved: {reason}")
    if not live:
        Door(kind, rank, size).report(state="declined", reason=reason)


def begin(
    kind: str, describe: Callable[[], Mapping[str, object]], own_step: int = 0, epochs: range | None = None
) -> Fit | None:
    """Begins a fit on all ranks. Returns `None` on all of them if it cannot be saved, or outside a job.

    `describe` returns what tells this fit from others, by names that complete "the saved training differs in".
    `own_step` is where the training starts if the package loads nothing: the step of the program's own checkpoint.
    `epochs` is the range of a plain loop.
    """
    if not _job.active():
        return None
    if live:
        say_once("a training that runs during another in the same process is not saved by itself")
        return None
    ranks = Ranks()
    try:
        ranks = _ranks.join()
        identity, first_epochs = _continuation.agree(_identity.agree(kind, describe, ranks), epochs, ranks)
        fit = Fit(ranks, identity, own_step, first_epochs)
    except Exception as error:  # noqa: BLE001
        ranks.leave()
        decline(kind, explain(error))
        return None
    live.append(fit)
    _logs.watch()
    if fit.rank == 0:
        with guard("check the job's settings"):
            _warn_of_settings()
    return fit


def _warn_of_settings() -> None:
    named = _job.variable("GPUN_TRAINING_STATE")
    if _job.state_path() != os.path.abspath(named):
        say_once(f"{named} does not outlive the job's run, so the training is saved in {_job.state_path()}")


class _StepsAfterSave(NamedTuple):
    """The undisturbed steps that a rehearsal takes before it answers `leave`."""

    first: int
    last: int
    at_save: _comparison.Samples


class Fit:
    """All ranks call the same methods in the same order. One alone may only `close`, `abandon` or `refuse_leave`."""

    def __init__(self, ranks: Ranks, identity: _identity.Identity, own_step: int, epochs: list[int] | None) -> None:
        self.rank = ranks.rank
        self.size = ranks.size
        self.live = True
        # Whether a large save is committed before the training goes on, because the next boundary is far away.
        self.waits_for_saves = False
        self._ranks = ranks
        self.own_step = own_step
        # What the report says while nothing has failed: that the fit has resumed without something.
        self._lack: str | None = None
        self._saves = Saves(ranks, identity, epochs)
        self._door = Door(identity.name, ranks.rank, ranks.size)
        self._answered = 0
        self._ballot_open = False
        self._steps_per_ballot = 1
        self._steps_since_ballot = 0
        self._longest_ms_since_ballot = 0
        self._any_leaves = False
        # Whether this rank's own door has said `leave` since the fit last trained on after an answer.
        self._own_leave_seen = False
        self._read_at_once = True
        self._last_boundary: float | None = None
        self._reported_step_ms = 0
        self._began = time.monotonic()
        self._after_save: _StepsAfterSave | None = None
        # The node sends a save as soon as it is reported, and the samples of those steps must go with it.
        self._unreported: dict[str, Any] = {}
        self._compared_step: int | None = None
        self._samples_path = _store.own_file(_store.Store(identity.name).folder, ranks.rank, "samples")
        self.checkpoint, reason = self._saves.choose_checkpoint()
        if self.checkpoint is None:
            self._report_fresh_start(reason)
            if not reason and self.rank == 0:
                self._say_if_nothing_is_saved()
                self._announce()
        else:
            if reason:
                self._say(f"a newer checkpoint cannot be used: {reason}")
            counts = self.checkpoint.manifest.get("rank counts")
            self._door.report(state="training", saved_step=self.checkpoint.step, rank_counts=counts)
        self.until_end = contextlib.ExitStack()
        self.until_end.enter_context(_unattached.training())

    def own_name(self, name: str) -> str:
        """Returns the name of a file that only this rank writes."""
        return _store.own_name(self.rank, name)

    def gather(self, value: Any) -> list[Any]:
        """Returns every rank's value, or an empty list if the fit is not live. JSON must be able to hold the value."""
        with self._guard():
            if self.live:
                self._discard_ballot()
                return self._ranks.gather(value)
        return []

    def follow_names(self, names: Mapping[str, str]) -> None:
        """Lets files follow the paths in the program's variables, and in `names`. Call it before anything is loaded."""
        with guard("note the names of the run's files"):
            self._saves.run_names.update(_run_files.names_in_variables(), **names)

    def renamed(self, path: str) -> str:
        """Returns the path that this attempt uses in place of one in `checkpoint`."""
        earlier_names = self.checkpoint.manifest.get("run names", {}) if self.checkpoint is not None else {}
        return _run_files.renamed(earlier_names, self._saves.run_names, path)

    def resumed(self, missing: Sequence[str] = (), remedy: str = "") -> None:
        """Restores the logs, says that `checkpoint` has been loaded, and names what is not back.

        Call it when the program has repeated all that it does at the start of a training and of an epoch.
        """
        if self.checkpoint is None or not self.live:
            return
        with guard("restore the training's logs"):
            _logs.restore(self.checkpoint, self.rank, self.renamed)
        if self.rank == 0:
            with guard("copy the files that the run wrote under its earlier name"):
                _run_files.bring(self.checkpoint.manifest.get("run names", {}), self._saves.run_names)
        step = self.checkpoint.step
        self._lack = f"without {', '.join(missing)}" if missing else None
        ending = f" {self._lack}; {remedy}" if missing else ""
        if self.checkpoint.finished:
            self._say(f"training had finished at step {step}; its result is loaded{ending}")
        else:
            self._say(f"training resumes at step {step}{ending}")
            if self.checkpoint.is_resized:
                self._say(
                    f"the number of ranks is {self.size} instead of {self.checkpoint.ranks}; accumulation keeps the"
                    " global batch, but the random numbers differ from here on"
                )
        if step == 0:
            # Beside step 0, a reason says why nothing was loaded.
            self._lack = None
        if _comparison.is_asked_for() and not (self.checkpoint.finished or self.checkpoint.is_resized):
            with self._guard():
                self._compared_step = self._ranks.first(lambda: _comparison.last_step(self._samples_path, step))
        pending = None if self._compared_step is None else _comparison.PENDING
        self._door.report(resumed_step=step, reason=self._lack, comparison=pending)

    def start_over(self, reason: str) -> None:
        """Forgets `checkpoint`, and says why the training starts without it."""
        self.checkpoint = None
        self._saves.forget_newest()
        if self.live:
            self._report_fresh_start(reason)

    def boundary(self, step: int, capture: Capture, *, may_be_uneven: bool = False) -> None:
        """Saves if any rank's node asks for it, and then waits while any says `leave`. `step` steps are complete.

        `may_be_uneven` says that another rank's data may have ended here. That rank then waits for a ballot, while
        this one would wait for it in the program's next collective, so this boundary must have a ballot.
        """
        if not self.live:
            return
        with self._guard():
            just_loaded = self._last_boundary is None and self.checkpoint is not None and self.checkpoint.step == step
            step_ms = self._note_step_time()
            verdict = self._poll(step_ms, may_be_uneven)
            if self._compared_step is not None and step >= self._compared_step:
                self._compare(step, capture)
            if self._after_save is not None:
                if step >= self._after_save.last:
                    self._end_steps_after_save(self._after_save, step, capture)
            elif verdict is not None:
                self._follow(verdict, step, None if just_loaded else capture)
            self._last_boundary = time.monotonic()

    def save(self, step: int, capture: Capture) -> None:
        """Saves without a request. The fit must wait for its saves."""
        if self.live and self._saves.newest_step() != step and self._after_save is None:
            with self._guard():
                self._discard_ballot()
                self._any_leaves = False
                self._try_saving(step, lambda: self._save(step, capture, finished=False))

    def refuse_leave(self, reason: str) -> None:
        """Tells a node that asks the job to leave not to wait for the next boundary. This needs no other rank."""
        request = self._door.request()
        if self.live and request.leave and request.number != self._answered:
            self._answered = request.number
            self._door.report(state="failed", request=request.number, reason=reason)

    def finish(self, step: int, capture: Capture) -> None:
        """Saves the result of a fit that ran to its end, unless that result was loaded, and closes the fit."""
        if self.live and not (self.checkpoint is not None and self.checkpoint.finished):
            with self._guard():
                self._discard_ballot()
                self._vote(Ballot(ending=1))
                self._save_result(step, capture)
        self.close(is_wanted=True)

    def close(self, *, is_wanted: bool = False) -> None:
        """Ends the fit without saving. It does not wait, and may be called again.

        Unless the program has wanted the end, as by `break`, the node keeps the saves.
        """
        if self.live and not is_wanted:
            note_unfinished_fit()
        self._end(state="done", request=None, reason=self._lack)

    def abandon(self, reason: str) -> None:
        """Stops saving this fit. It does not wait; the other ranks stop at one of their next boundaries."""
        if self.live:
            _unattached.settle()
            say(f"this training is no longer saved: {reason}")
            self._end(state="declined", request=None, reason=reason)

    def _end(self, **report: object) -> None:
        if self.live:
            self.live = False
            self._saves.close()
            self.until_end.close()
            if self in live:
                live.remove(self)
            self._door.report(**{**self._unreported, **report})
            self._ranks.leave()

    @contextlib.contextmanager
    def _guard(self) -> Iterator[None]:
        try:
            yield
        except Exception as error:  # noqa: BLE001
            self.abandon(explain(error))

    def _say(self, text: str) -> None:
        if self.rank == 0:
            say(text)

    def _report_fresh_start(self, reason: str) -> None:
        if reason:
            self._say(f"training starts at step {self.own_step}: {reason}")
        self._door.report(state="training", resumed_step=self.own_step, saved_step=None, reason=reason or None)

    def _say_if_nothing_is_saved(self) -> None:
        """A process cannot tell a folder that was lost from one that no earlier attempt saved to."""
        if _job.is_restarted() and _own_saves.loaded is None and not self._saves.has_job_saved():
            folder = _job.state_path()
            say(f"training starts at step {self.own_step}: the job has started again, but has no save in {folder}")

    def _announce(self) -> None:
        """The user of `--checkpoint=best` has not chosen this protection, and so may not know of it."""
        if _job.variable(_hooks.BEST_VARIABLE):
            with guard("note the training's first start"):
                if _job.is_first_in_job("announced"):
                    say("from here on, this training is saved for a move or its time limit, and resumes elsewhere")

    def _note_step_time(self) -> int:
        if self._last_boundary is None:
            return 0
        step_ms = max(1, round((time.monotonic() - self._last_boundary) * 1000))
        if step_ms > self._reported_step_ms * 1.5:
            self._reported_step_ms = step_ms
            self._door.report(step_ms=step_ms)
        return step_ms

    def _read_request(self) -> Request:
        request = self._door.request()
        self._own_leave_seen |= request.leave
        return request

    def _request_ballot(self) -> Ballot:
        request = self._read_request()
        is_writing = self._saves.open is not None and self._saves.open.is_busy()
        return Ballot(new_request=request.number not in (0, self._answered), leave=request.leave, writing=is_writing)

    def _poll(self, step_ms: int, may_be_uneven: bool) -> Ballot | None:
        """Returns, alike on all ranks, the ballot on which they have to act at this boundary."""
        self._steps_since_ballot += 1
        self._longest_ms_since_ballot = max(self._longest_ms_since_ballot, step_ms)
        if self._ballot_open and (verdict := self._read_step_ballot()):
            return verdict
        if self._steps_since_ballot < self._steps_per_ballot and not may_be_uneven:
            return None
        self._door.keep_report()
        self._ranks.cast(self._request_ballot()._replace(stepping=1, step_ms=self._longest_ms_since_ballot))
        self._ballot_open = True
        self._steps_since_ballot = 0
        self._longest_ms_since_ballot = 0
        return self._read_step_ballot() if self._read_at_once else None

    def _read_step_ballot(self) -> Ballot | None:
        result = self._result()
        self._read_at_once = self.size == 1 or result.step_ms >= SHORT_STEP_MS
        if self.size > 1 and result.step_ms > 0:
            self._steps_per_ballot = min(_BALLOT_INTERVAL_MS // result.step_ms, STEPS_PER_BALLOT_MAX)
        if self._saves.open is None:
            return result if result.new_request else None
        return result if result.leave or not result.writing else None

    def _discard_ballot(self) -> None:
        # A request that this ballot carried is still new at the next one.
        if self._ballot_open:
            self._read_at_once |= bool(self._result().new_request)
            self._steps_per_ballot = 1

    def _vote(self, ballot: Ballot) -> Ballot:
        self._ranks.cast(ballot)
        return self._result()

    def _result(self) -> Ballot:
        self._ballot_open = False
        result = self._ranks.result()
        self._any_leaves = bool(result.leave)
        return result

    def _follow(self, verdict: Ballot, step: int, capture: Capture | None) -> None:
        """Without `capture`, the checkpoint that was just loaded is the answer."""
        if self._saves.open is not None and not verdict.writing:
            failure = self._try_saving(self._saves.open.step, self._commit)
            state = "failed" if failure else "saved"
            self._door.report(state=state, request=self._answered, reason=failure or self._lack)
        if not verdict.new_request:
            return
        if capture is None:
            self._answer(step, "")
            return
        if verdict.leave and _comparison.is_asked_for() and self.checkpoint is None:
            self._begin_steps_after_save(step, capture)
            return
        # If the job stays after all, no node copies what is in its spool, so the step is saved once more.
        while True:
            failure = self._try_saving(step, lambda: self._save(step, capture, finished=False))
            if self._saves.open is not None:
                request = self._read_request()
                self._answered = self._answered if request.leave else request.number
                return
            self._answer(step, failure)
            if failure or self._saves.spooled is None:
                return

    def _begin_steps_after_save(self, step: int, capture: Capture) -> None:
        step_ms = self._reported_step_ms or round((time.monotonic() - self._began) * 1000)
        self._after_save = _StepsAfterSave(step, step, {})
        failure = self._try_saving(step, lambda: self._save(step, capture, finished=False))
        count = min(self._ranks.gather(_comparison.steps_after_save(step_ms, self._unreported.get("save_ms", 0))))
        if not failure and count and (at_save := self._sample(capture)) is not None:
            self._after_save = _StepsAfterSave(step, step + count, at_save)
        else:
            self._answer_after_steps(step, failure)

    def _end_steps_after_save(self, steps: _StepsAfterSave, step: int, capture: Capture) -> None:
        if (samples := self._sample(capture)) is not None:
            self._ranks.each(lambda: _comparison.write(self._samples_path, (steps.first, step), steps.at_save, samples))
            self._say(f"the steps {steps.first + 1} to {step} are repeated after the move, and compared")
        self._answer_after_steps(steps.first, "")

    def _answer_after_steps(self, saved_step: int, failure: str) -> None:
        self._door.report(**self._unreported)
        self._after_save, self._unreported = None, {}
        self._answer(saved_step, failure)

    def _compare(self, step: int, capture: Capture) -> None:
        samples = self._sample(capture) if step == self._compared_step else None
        self._compared_step = None
        verdicts = self._ranks.each(lambda: _comparison.of_states(self._samples_path, samples or {}))
        self._door.report(comparison=_comparison.worst(verdicts))

    def _sample(self, capture: Capture) -> _comparison.Samples | None:
        """Returns `None` on all ranks if it fails on one."""
        samples: list[_comparison.Samples] = []
        self._discard_ballot()
        try:
            self._ranks.each(lambda: samples.append(_comparison.sample(capture())))
        except RanksError:
            raise
        except TrainingError as error:
            self._say(f"cannot compare the training's steps: {error}")
            return None
        return samples[0]

    def _save_result(self, step: int, capture: Capture) -> None:
        while True:
            failure = self._try_saving(step, lambda: self._save(step, capture, finished=True))
            if self._vote(self._request_ballot()).leave:
                self._answer(step, failure)
            if failure or self._saves.spooled is None:
                return

    def _try_saving(self, step: int, action: Callable[[], None]) -> str:
        """Returns why a part of saving has failed, or an empty string."""
        try:
            action()
        except RanksError as error:
            self._answer_lost_save(error)
            raise
        except TrainingError as error:
            self._saves.discard()
            self._say(f"cannot save the training at step {step}: {error}")
            return str(error)
        return ""

    def _save(self, step: int, capture: Capture, *, finished: bool) -> None:
        """Writes a save. A large one stays open if the training goes on."""
        save = self._saves.begin(step)
        save.write(capture, is_leaving=self._any_leaves)
        if save.is_large and not (finished or self._any_leaves or self.waits_for_saves):
            return
        while save.is_large and self._vote(self._request_ballot()).writing:
            if self._any_leaves:
                save.stop_copying()
            save.is_busy(wait_s=_WAIT_POLL_S)
        self._commit(finished=finished)

    def _commit(self, *, finished: bool = False) -> None:
        self._unreported = self._saves.commit(finished=finished)
        if self._after_save is None or finished:
            self._door.report(**self._unreported)
            self._unreported = {}

    def _answer(self, step: int, failure: str) -> None:
        # The number is read only now: a request that reached this node during the save is answered by that save.
        request = self._read_request()
        self._answered = request.number
        if failure:
            self._own_leave_seen = False
            self._door.report(state="failed", request=self._answered, reason=failure)
            return
        try:
            self._report_saved(step, request)
            if self._any_leaves:
                self._wait(step)
        except RanksError:
            self._wait_alone()
            raise
        self._own_leave_seen = False

    def _report_saved(self, step: int, request: Request) -> None:
        """The node may kill this rank as soon as it has answered a `leave`, so all ranks learn of that first."""
        try:
            if self._vote(Ballot(leave=request.leave)).leave:
                where = "" if self._saves.spooled is None else " on its node's disk"
                self._say(f"training is saved at step {step}{where}, and waits for its job to be moved")
                # A rank casts this second ballot only when it has the result of the first.
                self._vote(Ballot(leave=1))
        finally:
            self._door.report(state="saved", request=request.number, reason=self._lack)

    def _answer_lost_save(self, error: RanksError) -> None:
        """A node whose grace has ended kills its ranks also during a save. The others must not return then."""
        self._answered = self._read_request().number
        self._door.report(state="failed", request=self._answered, reason=explain(error))
        self._wait_alone()

    def _wait(self, step: int) -> None:
        while self._any_leaves:
            self._pause()
            self._vote(self._request_ballot())
        self._say(f"training continues at step {step}")

    def _wait_alone(self) -> None:
        """Keeps a rank from returning to the program after the node of another rank has ended that rank.

        A departure from several nodes cannot be withdrawn, so a `leave` that only other ranks saw holds until the
        controller ends the job. Only a `leave` that is removed from this rank's own door lets it return.
        """
        while self._read_request().leave or (self._any_leaves and not self._own_leave_seen):
            self._pause()

    def _pause(self) -> None:
        time.sleep(_WAIT_POLL_S)
        self._door.keep_report()
        number = self._read_request().number
        if number not in (0, self._answered):
            self._answered = number
            self._door.report(request=number)
