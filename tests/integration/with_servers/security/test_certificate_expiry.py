"""Certificates that expire, are of another authority or have another name: who says so, and the way out."""

import asyncio
import datetime
import shutil
import subprocess
import sys
from dataclasses import replace

import pytest

from coordinator.certificates import VALID_DAYS, add_certificate, make_certificates, renew_certificates
from coordinator.config import HttpTlsConfig
from coordinator.runtime.http.listener import https_context
from protocol.errors import ConfigError
from tests.integration.coordinators import cluster
from tests.integration.raft_process import group_configs, tls_files
from tests.integration.with_servers.coordinators.running_node import Running
from tests.support.waiting import until


def ending(folder, name, days):
    for path in folder.glob(f"{name}.*"):
        path.unlink()
    began = datetime.datetime.now(datetime.UTC) - datetime.timedelta(days=VALID_DAYS - days - 0.5)
    make_certificates(folder, {name: ["127.0.0.1"]}, now=began)


def cleancut(*words):
    ended = subprocess.run(
        [sys.executable, "-m", "coordinator.cli", *words], capture_output=True, text=True, check=False
    )
    return ended.returncode, ended.stdout + ended.stderr


@pytest.mark.thorough(but=["has expired-c1", "another CA-c2"])
@pytest.mark.parametrize("whose", ["c1", "c2"])
@pytest.mark.parametrize("why", ["has expired", "another CA"])
async def test_both_sides_report_why_a_certificate_is_rejected(tmp_path, caplog, whose, why):
    configs = group_configs(tmp_path)
    if why == "has expired":
        ending(tmp_path / "tls", whose, -2)
    else:
        make_certificates(tmp_path / "other", {whose: []})
        for path in (tmp_path / "other").glob(f"{whose}.*"):
            shutil.copy(path, tmp_path / "tls")
    async with Running(configs["c1"]) as one, Running(configs["c2"]) as other:
        await asyncio.gather(one.wait_refused(why), other.wait_refused(why))
    assert any(
        line.startswith(f"coordinator {whose}") and "refuses our certificate" in line for line in caplog.messages
    )


async def test_both_sides_report_a_name_mismatch_if_addresses_are_swapped(tmp_path):
    configs = group_configs(tmp_path)
    mixed = replace(configs["c3"], peers={"c1": configs["c2"].listen, "c2": configs["c1"].listen})
    async with Running(configs["c1"]) as one, Running(mixed) as other:
        await asyncio.gather(one.wait_refused("this name at this address"), other.wait_refused("certificate of 'c1'"))


async def test_old_renewed_and_added_certificates_work_together_with_keys_that_the_group_may_read(tmp_path):
    configs = group_configs(tmp_path)
    folder = tmp_path / "tls"
    old = replace(configs["c1"], tls=tls_files(shutil.copytree(folder, tmp_path / "old"), "c1"))
    ending(folder, "c2", -2)
    renew_certificates(folder)
    with pytest.raises(ConfigError, match="--replace"):
        add_certificate(folder, "c3", [], replace=False)
    assert cleancut("keys", "add-coordinator", tmp_path, "c3", "127.0.0.1", "--replace")[0] == 0
    (folder / "c2.key").chmod(0o440)
    https_context(HttpTlsConfig(cert=folder / "c2.pem", key=folder / "c2.key"))
    async with Running(old) as one, Running(configs["c2"]), Running(configs["c3"]):
        await until(lambda: len(one.group.status()["certificates"]) == 2, "both are accepted")


@pytest.mark.thorough
async def test_check_and_doctor_report_expiring_certificates_and_renew_fixes_them(tmp_path):
    async with cluster(tmp_path, 3) as made:
        c2 = made.coordinator("c2")
        await c2.end()
        ending(tmp_path / "tls", "c2", 9)
        await c2.start()

        async def wrong():
            checks = (await made.get("/v1/doctor"))["checks"]
            return [
                check_result["detail"]
                for check_result in checks
                if check_result["name"] == "certificates" and not check_result["ok"]
            ]

        assert "certificate of c2 expires" in (await until(wrong, "c1 names it"))[0]
    check = "coordinator", "--check", "--config", c2.config
    code, said = cleancut(*check)
    assert code == 0
    assert "in 9 days" in said
    ending(tmp_path / "tls", "c2", -2)
    code, said = cleancut(*check)
    assert code != 0
    assert "c2.pem expired on" in said
    assert "c2.pem expired on" in cleancut("doctor", "--json", "--dir", tmp_path, "--coordinators", c2.http)[1]
    assert cleancut("keys", "renew", tmp_path)[0] == 0
    assert cleancut(*check) == (0, "settings of coordinator c2 are complete and valid\n")
