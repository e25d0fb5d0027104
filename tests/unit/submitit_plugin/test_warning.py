"""submitit's signal comes after the state is stored, and never during an update."""

import signal
from dataclasses import asdict

import pytest
from submitit.core.utils import JobPaths

from slurm_ft.agent.checkpoints import NodeCheckpoints
from slurm_ft.core.events import Kind
from slurm_ft.core.reasons import Reason
from slurm_ft.run_folder.paths import RunPaths
from slurm_ft.submit.submitit_files import RequeueTerms, terms_file
from slurm_ft.submit.submitit_results import _claim_same_call
from slurm_ft.submitit_plugin import warning
from slurm_ft.train.runtime.stopping import updates
from slurm_ft.util.files import write_json
from tests.support.histories import History, write_run
from tests.support.waiting import wait_until


@pytest.mark.parametrize(
    ("has_on_save", "options", "is_deferred"),
    [(True, {}, True), (False, {"is_armed": True}, True), (False, {"needs_snapshot": True}, True), (False, {}, False)],
)
def test_signal_is_deferred_only_for_a_state_to_store(has_on_save, options, is_deferred):
    signalled = []
    reports = []
    node = NodeCheckpoints(1, 0, (0,), "SIGUSR2", lambda *_: True, lambda *args: signalled.append(args), reports.append)
    node.may_defer.add(0)
    if has_on_save:
        node.on_can_save(0, {"every": "", "keep": 0})
    node.request("id", [0], **options)
    assert reports[-1].get("deferred") == ([0] if is_deferred else None)
    assert bool(signalled) != is_deferred


def test_handler_waits_for_the_end_of_an_update(tmp_path, monkeypatch):
    monkeypatch.setattr(warning.trigger, "accept_deferred_signal", lambda send: None)
    monkeypatch.setattr(updates, "watch", lambda: None)
    calls = []
    before = signal.getsignal(signal.SIGUSR2)
    warning.WarningSignal(signal.SIGUSR2, tmp_path / "terms").install(lambda *_: calls.append("handler"))
    previous = signal.getsignal(signal.SIGUSR2)

    def own_handler(*arguments):
        calls.append("the script's handler")
        previous(*arguments)

    signal.signal(signal.SIGUSR2, own_handler)
    try:
        with updates.updating():
            signal.raise_signal(signal.SIGUSR2)
            calls.append("end of the update")
        wait_until(lambda: "handler" in calls, what="the handler has run")
    finally:
        signal.signal(signal.SIGUSR2, before)
        signal.signal(warning.RETRY_SIGNAL, signal.SIG_DFL)
    assert calls == ["the script's handler", "end of the update", "handler"]


@pytest.mark.parametrize(
    ("terms", "is_preemption", "requeues"),
    [
        (RequeueTerms(has_checkpoint=True, timeouts_left=2), False, [True, True, False]),
        (RequeueTerms(has_checkpoint=False, timeouts_left=2), False, [False]),
        (RequeueTerms(has_checkpoint=False, timeouts_left=0), True, [True, True]),
        (None, True, [False]),
    ],
)
def test_same_call_is_requeued_by_submitits_rules(tmp_path, terms, is_preemption, requeues):
    task = JobPaths(tmp_path, job_id="1", task_id=0)
    task.submitted_pickle.touch()
    paths = RunPaths(tmp_path / "run")
    if terms:
        file = terms_file(paths.root, task.submitted_pickle)
        file.parent.mkdir(parents=True)
        write_json(file, asdict(terms))
    assert [_claim_same_call(paths, task, is_preemption) for _ in requeues] == requeues


@pytest.mark.parametrize(("reason", "expected"), [(Reason.PREEMPTED, True), (Reason.OTHER, False)])
def test_late_preemption_is_no_timeout(tmp_path, reason, expected):
    history = History(1).at(1.0, Kind.STOP_REQUESTED, why="a signal", reason_code=reason.value)
    history.at(1.1, Kind.STOP_REQUESTED, why="another signal", reason_code=Reason.OTHER.value)
    assert warning.is_preempted(str(write_run(tmp_path, history.sorted()).root)) == expected
