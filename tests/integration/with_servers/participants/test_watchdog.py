"""The watchdog process: one for all participants of a process, replaced when it dies, gone with the last of them."""

from participant.runtime.network.connection.monitor import Monitor


def report():
    return {
        "coordinators": ["http://127.0.0.1:0"],
        "token": "",
        "ca_file": None,
        "busy": False,
        "message": {"sentence": ""},
    }


def test_a_watchdog_is_shared_replaced_and_ended(caplog):
    monitor = Monitor()
    looks = [report, *(lambda: report() for _ in range(3))]  # noqa: PLW0108 - each participant has its own function
    try:
        monitor.add(looks[0])
        first = monitor._child
        monitor.add(looks[1])
        assert monitor._child is first
        first.kill()
        first.wait()
        monitor.add(looks[2])
        monitor.add(looks[3])
        second = monitor._child
        assert second.poll() is None
        assert "the watchdog process is not running" in caplog.text
    finally:
        for look in looks:
            monitor.remove(look)
    assert second.poll() is not None
