"""Forks zygotes from templates: processes that have imported the slow modules and then wait.

Templates form a tree. The root has imported nothing, its children torch, and their children a program's other slow
modules. A template serves only zygotes that would import the same modules, and in whose environment those imports would
read the same values. To refuse a request, it closes the client's lifeline.
"""

import contextlib
import ctypes
import fcntl
import gc
import importlib.util
import json
import os
import re
import signal
import socket
import sys
from dataclasses import dataclass
from pathlib import Path

import client

ZYGOTE_DIR = Path(__file__).resolve().parents[4] / "slurm_ft" / "agent" / "zygote"
TORCH = ["torch", "torch._dynamo"]
SHARED_STEP = re.compile(r"\?|(torch\w+|slurm_ft\.train|datasets|transformers|trl|peft|accelerate|\w*lightning)\b")
"""The steps of a second template: other slow imports, and the conditions (`?`) that the preloader checks for them."""
NATIVE_VARIABLE = re.compile(r"(OMP|MKL|OPENBLAS|ATEN|ONEDNN|DNNL|LD|MALLOC|RUST|TORCH_CPP|EMULATED)_\w+|PYTHON\w+")
"""Variables that are read before the imports or by C code, which the preloader cannot observe."""
IRRELEVANT_VARIABLES = {
    "PYTEST_CURRENT_TEST",
    "PYTHONHASHSEED",  # a fork keeps the seed of the root
    "PYTHONPATH",  # part of the surroundings
    "TORCHINDUCTOR_CACHE_DIR",  # torch reads the cache directories again when it compiles
    "TRITON_CACHE_DIR",
}
"""These differ between runs, which must share their templates nevertheless."""
MAX_CHILDREN = 5
"""Each template holds up to 300 MB, so the least recently used one is dropped."""


def load(name, path):
    if name not in sys.modules:
        spec = importlib.util.spec_from_file_location(name, path)
        sys.modules[name] = importlib.util.module_from_spec(spec)
        spec.loader.exec_module(sys.modules[name])
    return sys.modules[name]


preloader = load("_slurm_ft_preloader", ZYGOTE_DIR / "preloader.py")


@dataclass
class Request:
    fields: dict
    descriptors: list  # stdin, stdout, stderr, the socket to the agent, and the lifeline

    @classmethod
    def receive(cls, connection):
        packet, descriptors, _, _ = socket.recv_fds(connection, client.PACKET_BYTES, 5)
        return cls(json.loads(packet), descriptors) if packet else None

    def send(self, connection):
        socket.send_fds(connection, [json.dumps(self.fields).encode()], self.descriptors)

    def close(self):
        for descriptor in self.descriptors:
            os.close(descriptor)

    def can_be_warm(self):
        steps = self.fields["steps"]
        sets_variables_first = any("=" in step for step in steps)
        return (
            TORCH[-1] in steps
            and not sets_variables_first
            and Path(self.fields["argv"][1]).resolve().parent == ZYGOTE_DIR
            and self.fields["surroundings"] == client.surroundings()
        )

    def stages(self):
        """Returns the imports of each template on the way from the root."""
        others = [step for step in self.fields["steps"] if SHARED_STEP.match(step)]
        return [TORCH, others] if others else [TORCH]

    def values(self, names):
        """Returns the given variables, and those that C code may read."""
        return {
            name: value
            for name, value in self.fields["environment"].items()
            if (name in names or NATIVE_VARIABLE.fullmatch(name)) and name not in IRRELEVANT_VARIABLES
        }

    def adopt_environment(self):
        os.environ.clear()
        ctypes.CDLL(None).clearenv()
        os.environ.update(self.fields["environment"])


@dataclass
class Template:
    """A parent's handle of a template. The template exits when the connection is closed."""

    connection: socket.socket
    steps: list
    names_read: list
    values_read: dict

    def fits(self, steps, request):
        return steps == self.steps and request.values(self.names_read) == self.values_read


def reap(*_):
    with contextlib.suppress(ChildProcessError):
        while os.waitpid(-1, os.WNOHANG)[0]:
            pass


def install_emulator():
    """Does what the emulated GPU's directory on PYTHONPATH does to a new interpreter."""
    if client.EMULATOR not in sys.path:
        sys.path.append(client.EMULATOR)
        load("_emulator_hooks", f"{client.EMULATOR}/sitecustomize.py")


def import_steps(steps):
    """Imports as the zygote does. Returns the names of the variables that the imports have read."""
    names = set()
    observe = preloader._observe

    @contextlib.contextmanager
    def observe_and_keep():
        with observe() as reads:
            yield reads
        names.update(name for name, _ in reads)

    preloader._observe = observe_and_keep
    try:
        preloader.preload(steps, [])
    finally:
        preloader._observe = observe
    return sorted(names)


class Server:
    """This process's place in the tree. A forked template continues with its copy, one level deeper."""

    def __init__(self, source):
        self.source = source  # the root's listening socket, or the connection to the parent
        self.depth = 0
        self.children = []

    def serve(self):
        """Returns a request in the forked process that is to become its zygote."""
        while request := self.receive():
            stages = request.stages()
            if self.depth == len(stages):
                if self.fork():
                    return request
            elif self.depth or request.can_be_warm():
                self.pass_on(request, stages[self.depth])
            request.close()
        os._exit(0)

    def receive(self):
        signal.signal(signal.SIGCHLD, reap)
        if self.depth:
            return Request.receive(self.source)
        while True:
            with self.source.accept()[0] as connection:
                if request := Request.receive(connection):
                    return request

    def fork(self):
        """Returns True in the child, which has none of this server's connections."""
        if os.fork():
            return False
        signal.signal(signal.SIGCHLD, signal.SIG_DFL)
        self.source.close()
        while self.children:
            self.children.pop().connection.close()
        return True

    def pass_on(self, request, steps):
        template = next((child for child in self.children if child.fits(steps, request)), None)
        if template is not None:
            self.children.remove(template)
        elif not (template := self.start_template(request, steps)):
            return
        request.send(template.connection)
        self.children.append(template)
        if len(self.children) > MAX_CHILDREN:
            self.children.pop(0).connection.close()

    def start_template(self, request, steps):
        """Returns the new template once it has imported. Returns None in that template, or if an import is unsafe."""
        near_end, far_end = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        if self.fork():
            near_end.close()
            self.source = far_end
            self.depth += 1
            request.adopt_environment()
            if client.EMULATOR in request.fields["program_path"]:
                install_emulator()
            try:
                far_end.send(json.dumps(import_steps(steps)).encode())
            except (preloader.UnsafeImport, ConnectionError):
                os._exit(0)
            return None
        far_end.close()
        if not (packet := near_end.recv(client.PACKET_BYTES)):
            near_end.close()
            return None
        names = json.loads(packet)
        return Template(near_end, steps, names, request.values(names))


def show_environment_in_proc():
    """Overwrites /proc/self/environ, by which agents, the devcluster and tests find the processes of a run."""
    fields = Path("/proc/self/stat").read_text().rpartition(")")[2].split()
    start, end = map(int, fields[47:49])
    block = b"".join(name + b"=" + value + b"\0" for name, value in os.environb.items())
    assert len(block) < end - start, "raise ENVIRON_ROOM"
    ctypes.memmove(start, block.ljust(end - start, b"\0"), end - start)


def die_with_client(lifeline):
    fcntl.fcntl(lifeline, fcntl.F_SETSIG, signal.SIGKILL)
    fcntl.fcntl(lifeline, fcntl.F_SETOWN, os.getpid())
    fcntl.fcntl(lifeline, fcntl.F_SETFL, os.O_ASYNC)
    os.set_inheritable(lifeline, False)
    try:
        os.write(lifeline, str(os.getpid()).encode())
    except BrokenPipeError:  # it has died while the template was importing
        os._exit(0)


def become_zygote(request):
    """Takes over the client's state, and runs the product's zygote."""
    *streams, agent, lifeline = request.descriptors
    die_with_client(lifeline)
    os.setsid()  # a CPU share of its own, as under its agent
    for number, descriptor in enumerate(streams):
        os.dup2(descriptor, number)
        os.close(descriptor)
    for number in request.fields["ignored_signals"]:
        signal.signal(number, signal.SIG_IGN)
    os.sched_setaffinity(0, request.fields["cpus"])
    os.chdir(request.fields["directory"])
    request.adopt_environment()
    show_environment_in_proc()
    sys.path[1:1] = request.fields["program_path"]
    sys.orig_argv = request.fields["argv"]
    sys.orig_argv[2] = str(agent)
    sys.argv = sys.orig_argv[1:]
    zygote = load("_slurm_ft_zygote", sys.argv[0])
    load("_slurm_ft_bootstrap", sys.argv[2]).OWN_FILES.add(__file__)  # hides this file from tracebacks
    zygote._load = load  # keeps this preloader, which knows the random generators to reseed
    gc.unfreeze = lambda: None  # a rank would spend one or two seconds of its exit on finalizing the imports
    zygote.main()


if __name__ == "__main__":
    # The program replaces the contents of __main__, so this code must run under another module name.
    server = load("_warm_server", __file__)
    server.become_zygote(server.Server(socket.socket(fileno=int(sys.argv[1]))).serve())
