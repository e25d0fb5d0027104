"""A restart on node `b` sees what node `a` has changed, whatever `b` has cached."""

import pytest

pytestmark = pytest.mark.compares

PRELUDE = """
from slurm_ft.run_folder import preserved
from slurm_ft.submitit_plugin import replaced_files
from slurm_ft.train.world import locations, pins, replaying

run = os.path.abspath('run')
file = os.path.abspath('out/file')
series = preserved.current_series(run, '0')
"""


@pytest.fixture
def nodes(mount, tmp_path):
    for folder in ("run", "out"):
        (tmp_path / folder).mkdir()
    _, a, b = mount()
    for node in (a, b):
        node.run(PRELUDE)
    return a, b


def test_a_retry_loads_what_the_checkpoint_method_has_saved(nodes):
    a, b = nodes
    a("write(file, 'old')")
    assert b("read(file)") == "old"
    a.run("with replaced_files.keep(run, '0'): write(file, 'new')")
    b("replaced_files.refresh(run, '0')")
    assert b("read(file)") == "new"


@pytest.mark.parametrize("was_begun", [False, True])
def test_a_checkpoint_is_preserved_as_it_is_now(nodes, was_begun):
    a, b = nodes
    if was_begun:
        a("write(file, '')")
    assert b("os.path.exists(file)") == was_begun
    a("write(file, 'whole'), series.record('0', path=file, steps=10, trained=True)")
    b("series.link()")
    assert a("[(read(link.kept), link.size) for link in series.links()]") == [("whole", 5)]


def test_a_rank_learns_that_another_has_resumed(nodes):
    a, b = nodes
    a("write(file, 'state'), series.record('0', path=file, steps=10, trained=True), series.link()")
    assert b("series.has_links")
    a("os.link(series.folder / 'links.json', 'other')")  # or the model would forget the deleted name at once
    a("series.drop_links()")
    assert not b("series.has_links")


def test_a_recent_edit_does_not_reach_a_restart(nodes):
    a, b = nodes
    a("write(file, 'first'), os.mkdir('run/pinned'), write('run/pinned/started', '')")
    a("os.utime('run/pinned/started', (1, 1))")
    b.run("""
from slurm_ft import env

os.scandir(run).close()
environ = {env.PINNED: f'{run}/pinned', env.REPLICA: '0', env.ATTEMPT: '2', env.WORKDIR: os.getcwd(), env.RUN: run}
pinned = pins.Pins(environ, 'process')
pinned.add_copy(file, b'first')
reads = {file: pins.Read(file, pins.stamp_of(file), is_pinned=True)}
replaying.Replayer(pinned, locations.Locations(environ), reads).install()
""")
    a("write(file, 'edited')")
    assert b("read(file)") == "first"
