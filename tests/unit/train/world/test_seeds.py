"""A restart repeats the seeds of a restored training, and all else is as random as without slurm-ft."""

import shutil

import pytest

from slurm_ft import env

TRAIN = """
import random, sys
from slurm_ft.train import report
from slurm_ft.train.world import seeds
print(random.random(), random.Random().random())
if "alone" not in sys.argv:
    seeds.restores_state()
report(step=1)
sys.exit(int(open("run/code").read()))
"""


@pytest.fixture
def project(project):
    project.write("train.py", TRAIN)
    project.submit()
    return project


def train(project, *arguments, code=0, **options):
    project.write("run/code", str(code))
    return project.output("train.py", *arguments, code=code, **options)


def all_differ(*outputs):
    numbers = [number for output in outputs for number in output]
    return len(set(numbers)) == len(numbers) > 0


def test_seeds_repeat_only_in_the_same_process_of_the_same_run(project, new_project):
    first = train(project, "--out", "out/2026-01-02_10-00-00")
    second = train(project, "--out", "out/2026-01-02_10-00-01")
    other_run = new_project("other")
    other_run.write("train.py", TRAIN)
    other_run.submit()
    arguments = "--out", "out/2026-01-02_10-00-00"
    others = train(project, *arguments, rank=1), train(project, *arguments, replica=1), train(other_run, *arguments)
    assert all_differ(first, second, *others)
    other_run.restart()
    assert train(other_run, "--out", "out/2026-01-03_08-00-00") == others[-1]
    project.restart()
    assert train(project, "--out", "out/2026-01-02_10-00-01") == second
    assert all_differ(first, second, train(project, "--out", "out/2026-01-03_08-00-00"))


def test_loop_that_skips_finished_trainings(project):
    first = train(project, "--fold", "1")
    project.restart()
    second = train(project, "--fold", "2", code=1)
    project.restart()
    assert train(project, "--fold", "2", "--resume", "checkpoint-5") == second
    assert all_differ(first, second, train(project, "--fold", "3"))


def test_resubmission_with_more_steps_keeps_the_seeds(project):
    first = train(project, "--steps", "10")
    project.submit()
    assert train(project, "--steps", "20") == first


def test_resubmitted_loop_gives_its_next_training_new_seeds(project):
    first = train(project, "--member", "1")
    second = train(project, "--member", "2", code=1)
    project.submit()
    assert train(project, "--member", "2") == second
    assert all_differ(first, second, train(project, "--member", "3"))


def test_program_that_resumes_by_itself_gets_new_seeds(project):
    first = train(project, "alone", code=1)
    project.restart()
    assert all_differ(first, train(project, "alone"))


def test_preparation_repeats_but_an_unobserved_later_stage_does_not(project):
    project.write("draw.py", "import random; print(random.random())")
    attempts = []
    for _ in range(3):
        attempts.append([project.output("draw.py", "split"), train(project), project.output("draw.py", "more")])
        project.restart()
    assert attempts[0][:2] == attempts[1][:2] == attempts[2][:2]
    assert all_differ(*(attempt[2] for attempt in attempts))


def test_death_in_start_up_keeps_the_seeds_of_a_script_that_will_be_restored(project):
    project.write("early.py", "import random, slurm_ft.train\nprint(random.random())\nexit(1)\nslurm_ft.train.keep()")
    first = project.output("early.py", code=1)
    project.restart()
    assert project.output("early.py", code=1) == first


def test_another_run_can_take_over_the_seed(project, new_project):
    copied = new_project("copied")
    shutil.copy(project.paths.seed, copied.paths.seed)
    given = new_project("given")
    given.options["environment"] = {env.SEED: project.paths.seed.read_text().strip()}
    outputs = []
    for each in (project, copied, given):
        each.write("train.py", f"print(hash('a'))\n{TRAIN}")
        each.submit()
        outputs.append(train(each, str(each.folder / "out")))
    assert outputs[0] == outputs[1] == outputs[2]


def test_hash_seed_of_the_user_wins(project):
    project.options["environment"] = {"PYTHONHASHSEED": "5"}
    assert project.output("-c", "import os; print(os.environ['PYTHONHASHSEED'])") == ["5"]


GENERATORS = """
import os, random, secrets, tempfile, uuid
import numpy as np
from slurm_ft.train import report
from slurm_ft.train.world import phase, seeds
def draw():
    return np.random.default_rng().random(), np.random.RandomState().rand(), random.Random().random()
print(hash("a"), np.random.rand(), *draw(), *draw(), "|", flush=True)
print(secrets.token_hex(), uuid.uuid4(), tempfile.mktemp(), flush=True)
for _ in range(2):
    if not os.fork():
        print(random.random(), *draw(), flush=True)
        os._exit(0)
    os.wait()
seeds.restores_state()
report(step=1)
print(*draw(), "|")
phase.training_has_ended()
print(*draw())
"""


def test_only_the_generators_of_a_start_up_repeat(project):
    project.write("generators.py", GENERATORS)
    first = [part.split() for part in " ".join(project.output("generators.py")).split("|")]
    project.restart()
    second = [part.split() for part in " ".join(project.output("generators.py")).split("|")]
    assert (first[0], first[2]) == (second[0], second[2])
    assert all_differ(*first, second[1])


def test_resume_names_a_generator_that_starts_over(project):
    resumes = "from slurm_ft.train.world import seeds; seeds.restores_state(); seeds.warn_of_own_generators()"
    project.write("own.py", f"import random\nrandom.Random(1)\nrandom.Random()\n{resumes}")
    assert "own.py:3 has the first attempt's seed and starts over" in project.run("own.py").stderr


def test_seed_that_datasets_reads_from_numpy_is_random(project):
    code = "import numpy; _, keys, position, *_ = numpy.random.get_state(); print(keys[position % 624])"
    assert all_differ(*(project.output("-c", code, rank=rank) for rank in (0, 1)))


OWN_CHECKPOINT = """
import random, sys, torch
from slurm_ft.train.world import seeds
print(torch.rand(1).item())
seeds.restores_state()
seeds.restored_nothing(int(open("run/step").read()))
print(torch.rand(1).item(), random.random())
"""


def test_checkpoint_without_generators_does_not_repeat_the_data(project):
    project.write("own.py", OWN_CHECKPOINT)
    project.write("run/step", "0")
    first = project.output("own.py", rank=1)
    project.restart()
    project.write("run/step", "50")
    second = project.output("own.py", rank=1)
    assert first[0] == second[0]
    assert all_differ(first, second[1:])
