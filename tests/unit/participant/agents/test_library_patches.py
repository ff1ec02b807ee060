"""Replaced functions are put back, also beside other libraries that replace them."""

import asyncio
import functools
import inspect
import threading

import pytest

from participant.agents.library_patches import LibraryPatches


def adding(mark):
    return lambda original: lambda *arguments: f"{mark} {original(*arguments)}"


@pytest.fixture
def patches():
    return LibraryPatches()


@pytest.fixture
def library():
    class Base:
        def inherited(self):
            return "original"

    class Library(Base):
        def method(self):
            return "original"

        @classmethod
        def of_class(cls):
            return "original"

        @staticmethod
        def static():
            return "original"

        async def awaited(self):
            return "original"

    return Library


@pytest.mark.parametrize("name", ["method", "inherited", "of_class", "static"])
def test_the_last_holder_removes_replacements_and_the_next_installs_them(patches, library, name):
    before = dict(vars(library))
    patches.register(library, name, adding("inner"))
    patches.register(library, name, adding("outer"))
    for _ in range(2):
        with patches:
            with patches:
                pass
            assert getattr(library(), name)() == "outer inner original"
        assert dict(vars(library)) == before


def test_a_coroutine_function_stays_one(patches, library):
    async def replacement(self):
        return "replaced"

    patches.register(library, "awaited", lambda _: replacement)
    assert inspect.iscoroutinefunction(library.awaited)
    assert asyncio.run(library().awaited()) == "replaced"


def test_a_property_is_added_and_removed(patches, library):
    patches.register(library, "folder", lambda _: property(lambda self: "ours"))
    with patches:
        assert library().folder == "ours"
    assert not hasattr(library, "folder")


def test_a_method_that_was_stored_before_the_start_keeps_its_replacement(patches, library):
    patches.register(library, "method", adding("ours"))
    stored = library().method
    for _ in range(2):
        with patches:
            assert stored() == "ours original"


def test_the_wrapper_of_another_library_stays_and_ours_never_runs_twice(patches, library):
    original = library.method
    patches.register(library, "method", adding("ours"))
    with patches:
        ours = library.method
        theirs = library.method = functools.wraps(ours)(adding("theirs")(ours))
    assert library.method == theirs
    assert library().method() == "theirs original"
    with patches:
        assert library().method() == "ours theirs original"
    assert library.method is theirs

    library.method = ours  # the other library undoes its own change
    with patches:
        assert library().method() == "ours original"
    assert library.method is original


def test_a_replacement_that_another_library_has_dropped_is_installed_again(patches, library):
    original = library.method
    library.method = adding("theirs")(original)
    patches.register(library, "method", adding("ours"))
    with patches:
        library.method = original
    with patches:
        assert library().method() == "ours original"
    assert library.method is original


def test_holders_in_several_threads_always_see_one_replacement(patches, library):
    original = library.method
    patches.register(library, "method", adding("ours"))
    seen = set()

    def hold():
        for _ in range(500):
            with patches:
                seen.add(library().method())

    threads = [threading.Thread(target=hold) for _ in range(4)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    assert seen == {"ours original"}
    assert library.method == original
