"""A real process takes own checkpoints while there are no epochs, and is killed."""

import shutil
from pathlib import Path

import pytest

from coordinator.cli.root import run
from participant import Participant
from protocol.errors import ConfigError
from protocol.system.failpoints import EXIT_CODE, PERMISSION, VARIABLE
from tests.e2e.test_one_folder import cleancut, lines, start  # noqa: F401 - fixtures
from tests.waiting import block_until

pytestmark = pytest.mark.timeout(180)

PROGRAM = str(Path(__file__).with_name("checkpoint_program.py"))
NO_EPOCH = "snapshot.before_put=sleep:600000"
"""Such a program asks for an epoch at each start."""


class Shop:
    """The program, and what the command says about it."""

    def __init__(self, begin, command):
        self.begin, self.command, self.program = begin, command, None

    def start(self, limit="50kB", points=""):
        """Kill the process, if there is one, and start the next. Returns how many turns it has replayed."""
        before = 0
        if self.program is not None:
            self.program.crash()
            before = self.command("status")["epochs"]["committed"]
        with pytest.MonkeyPatch.context() as patch:
            patch.setenv(PERMISSION, "1")
            patch.setenv(VARIABLE, points)
            self.program = self.begin(limit, program=PROGRAM)
        self.order = self.program.order
        replayed = self.order("replayed - 0")
        if points != NO_EPOCH:
            self.command("policy set --kind manual")
            block_until(
                lambda: (epochs := self.command("status")["epochs"])["committed"] > before and not epochs["open"]
            )
        return replayed

    def count(self, name, more):
        total = self.order(f"count {name} {more}") - 1 + more
        block_until(lambda: self.order(f"count {name} 0") == total)

    def restart(self):
        return block_until(lambda: self.command("status")["restarts"])[0]

    def wait_saved(self):
        block_until(lambda: (row := self.restart())["own_checkpoint"] and row["replay_bytes"] < 20_000)


@pytest.fixture
def shop(start, cleancut):  # noqa: F811
    return Shop(start, cleancut)


def files(pattern="*"):
    return sorted(Path("shop/local").glob(f"*/checkpoint/{pattern}"))


@pytest.mark.thorough
def test_a_restart_replays_little_and_a_damaged_checkpoint_only_costs_time(shop, capsys):
    shop.start()
    shop.count("old", 5)
    shop.command("epoch trigger")
    epochs = shop.command("status")["epochs"]["committed"]
    shop.count("a", 5000)
    shop.wait_saved()
    block_until(lambda: len(files()) == 2)
    for command in ("status", "doctor"):
        run([command, "--dir", "shop"])
        assert "MB after its own checkpoint" in capsys.readouterr().out
    assert shop.start("off", NO_EPOCH) < 1000
    assert shop.order("count old 0") == 5
    files()[0].write_bytes(files()[0].read_bytes()[::-1])
    assert shop.start("off", NO_EPOCH) > 5000
    assert shop.order("count a 0") == 5000
    status = shop.command("status")
    assert (status["incarnation"], status["epochs"]["committed"]) == (1, epochs)
    shop.program.crash()
    assert "its own checkpoint is of no use" in shop.program.end()


@pytest.mark.thorough
def test_damage_in_the_log_before_a_checkpoint_undoes_no_turn_and_is_said(shop):
    shop.start()
    shop.command("policy set --keep-history 0s")
    shop.command("epoch trigger")
    shop.count("a", 5)
    shop.start(points=NO_EPOCH)  # each process has a segment of its own
    shop.count("b", 1000)
    shop.wait_saved()
    shop.program.crash()
    oldest = min(each for each in Path("shop/local/main/log").glob("*.log") if b"secret line" in each.read_bytes())
    oldest.write_bytes(oldest.read_bytes().replace(b"secret line", b"secret lane", 1))
    shop.start(points=NO_EPOCH)
    assert (shop.order("count a 0"), shop.order("count b 0")) == (5, 1000)
    shop.program.crash()
    assert "its log is damaged; no turn is undone" in shop.program.end()


@pytest.mark.thorough
def test_an_idle_one_is_encrypted_as_the_store_is_and_the_next_epoch_does_not_need_it(shop):
    shop.start()
    shop.program.crash()
    shop.command("keys encrypt")
    shop.start("on")
    shop.count("a", 300)
    shop.wait_saved()
    assert not any(b"book/a" in (data := each.read_bytes()) or b"secret" in data for each in files())
    assert shop.start() < 300
    block_until(lambda: not files())
    assert len(shop.command("epoch state latest book/a")["fields"]["lines"]["pairs"]) == 300


@pytest.mark.thorough(but=["checkpoint.written"])
@pytest.mark.parametrize("point", ["checkpoint.pack_written", "checkpoint.written"])
def test_death_in_the_middle_of_one_loses_and_repeats_nothing(shop, point):
    shop.start(points=f"{point}=exit?halfway")
    shop.count("a", 300)
    shop.wait_saved()
    print("count a 3000", file=shop.program.stdin, flush=True)
    assert shop.program.wait() == EXIT_CODE
    shop.start()
    block_until(lambda: shop.order("count a 0") == 3300)
    assert shop.command("status")["incarnation"] == 1


def test_an_equal_step_after_a_restart_is_not_taken_for_one_from_before_the_checkpoint(shop):
    shop.start()
    shop.order("pay a 0")
    shop.order("hang a 0")
    block_until(lambda: [each["state"] for each in shop.command("effects list")["effects"]] == ["done"] * 2)
    shop.count("b", 1000)
    shop.wait_saved()
    Path("go").touch()
    shop.start("off", NO_EPOCH)
    shop.order("pay a 0")
    assert len(lines("charges")) == 3
    shutil.rmtree(files()[0].parent)
    shop.start("off", NO_EPOCH)
    shop.order("pay a 0")
    assert len(lines("charges")) == 4


@pytest.mark.thorough
def test_doctor_names_a_checkpoint_that_fails_and_the_agents_go_on(shop):
    shop.start("off")
    Path("shop/local/main/checkpoint").touch()
    shop.start()
    shop.count("a", 1000)
    block_until(lambda: shop.restart()["trouble"])
    (check,) = (each for each in shop.command("doctor", code=1)["checks"] if each["name"] == "restart")
    assert not check["ok"]
    assert "EEXIST" in check["detail"]


def test_the_setting_is_a_size_or_a_switch(tmp_path):
    def read(given):
        return Participant(folder=tmp_path, own_checkpoints=given).config.own_checkpoints

    assert [read(each) for each in ("2MB", 4096, True, False, None, "off")] == [2_000_000, 4096, 8 << 20, 0, 0, 0]
    for wrong in ("10s", -1, ""):
        with pytest.raises(ConfigError, match="own_checkpoints"):
            read(wrong)
