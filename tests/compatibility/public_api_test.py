"""Tests public_api.py on pairs of tiny releases."""

import os
import subprocess
import tempfile
import unittest
from functools import partial
from pathlib import Path

from public_api import Release, compare


def document(directory, crates):
    """Writes the rustdoc JSON of {name: source}. Each crate may use those before it."""
    directory.mkdir()
    options = ["--edition=2024", "--crate-type=lib", "--cap-lints=allow", "--out-dir=.", "-L."]
    run = partial(subprocess.run, cwd=directory, check=True, env=os.environ | {"RUSTC_BOOTSTRAP": "1"})
    for position, (name, source) in enumerate(crates.items(), 1):
        (directory / f"{name}.rs").write_text(source)
        run(["rustdoc", *options, "-Zunstable-options", "--output-format=json", f"{name}.rs"])
        if position < len(crates):
            run(["rustc", *options, "--emit=metadata", f"{name}.rs"])
            options.append(f"--extern={name}=lib{name}.rmeta")
    return directory


def breaks(old, new):
    """Returns the paths that the check reports. A release is {name: source}, or the source of a crate `a`."""
    with tempfile.TemporaryDirectory() as scratch:
        old, new = (
            document(Path(scratch, name), crates if isinstance(crates, dict) else {"a": crates})
            for name, crates in (("old", old), ("new", new))
        )
        kept, broken = compare(Release(old).facts(), Release(new))
    assert kept
    return {path for path, _fact in broken}


def renamed(source):
    return source.replace("Old", "New") + "#[deprecated] pub type Old = New;"


STRUCT = """
    #[derive(Clone)] pub struct Old { pub field: u8 }
    impl Old { pub const fn method(&self) {} }
    impl Iterator for Old { type Item = u16; fn next(&mut self) -> Option<u16> { None } }
    pub fn take(_: Vec<Old>) {}
"""
ENUM = "pub enum Old { Unit, Tuple(u8), Braced { next: Box<Old> } }"
GENERIC = "pub struct Old<'a, T, const N: usize> { pub items: &'a [T; N] } pub fn take(_: Old<'_, u8, 1>) {}"
USER = "pub struct User; impl From<a::Old> for User { fn from(_: a::Old) -> Self { Self } } pub fn take(_: a::Old) {}"


class Renames(unittest.TestCase):
    def test_an_alias_keeps_a_struct(self):
        for old in (STRUCT, "pub struct Old(u8);"):
            self.assertEqual(breaks(old, renamed(old)), set())

    def test_an_alias_may_pass_on_generic_parameters(self):
        new = GENERIC.replace("Old", "New") + "pub type Old<'b, U, const M: usize> = New<'b, U, M>;"
        self.assertEqual(breaks(GENERIC, new), set())

    def test_another_crate_may_use_either_name(self):
        for user in (USER, USER.replace("Old", "New")):
            self.assertEqual(breaks({"a": STRUCT, "b": USER}, {"a": renamed(STRUCT), "b": user}), set())

    def test_an_impl_trait_argument_may_use_either_name_but_not_another_type(self):
        old = "pub struct Old; pub fn take(_: impl IntoIterator<Item = Old>) {}"
        new = old.replace("Old", "New") + "pub use New as Old;"
        self.assertEqual(breaks(old, new), set())
        self.assertEqual(breaks(old, new.replace("Item = New", "Item = u8")), {"a::take"})

    def test_a_rename_needs_an_alias(self):
        self.assertIn("a::Old", breaks(STRUCT, STRUCT.replace("Old", "New")))

    def test_the_target_must_offer_everything(self):
        for old, before, after, path in [
            (STRUCT, "pub field", "field", "a::Old::field"),
            (STRUCT, "field: u8", "field: u32", "a::Old::field"),
            (STRUCT, "field: u8", "field: u8, pub extra: u8", "a::Old"),
            (STRUCT, "pub const fn", "const fn", "a::Old::method"),
            (STRUCT, "pub const fn", "pub fn", "a::Old::method"),
            (STRUCT, "#[derive(Clone)]", "", "a::New"),
            (STRUCT, "u16", "u32", "a::New"),
            (ENUM, "Unit,", "", "a::Old::Unit"),
            (ENUM, "Unit,", "Unit {},", "a::Old::Unit"),
            (ENUM, "Unit,", "Unit, Extra,", "a::Old"),
            (ENUM, "pub enum", "#[non_exhaustive] pub enum", "a::Old"),
            ("pub struct Old(u8);", "u8", "*const u8", "a::New"),
        ]:
            with self.subTest(before=before, after=after):
                self.assertIn(path, breaks(old, renamed(old.replace(before, after))))

    def test_a_constructor_or_an_enum_needs_a_re_export(self):
        for old in (ENUM, "pub struct Old;", "pub struct Old(pub u8);"):
            self.assertEqual(breaks(old, renamed(old)), {"a::Old"})
            self.assertEqual(breaks(old, old.replace("Old", "New") + "pub use New as Old;"), set())

    def test_an_alias_must_keep_the_order_and_defaults_of_parameters(self):
        old = "pub struct Old<K, V = u8> { pub key: K, pub value: V }"
        new = old.replace("Old", "New")
        self.assertEqual(breaks(old, new + "pub type Old<K, V = u8> = New<K, V>;"), set())
        for alias in ("Old<K, V = u8> = New<V, K>", "Old<K, V> = New<K, V>", "Old<K> = New<K>"):
            self.assertIn("a::Old", breaks(old, f"{new} pub type {alias};"))

    def test_a_signature_may_not_change_to_another_type_of_the_same_name(self):
        types = "pub mod x { pub struct Same; } pub mod y { pub struct Same; }"
        self.assertEqual(breaks(types + "pub fn f(_: x::Same) {}", types + "pub fn f(_: y::Same) {}"), {"a::f"})


class Moves(unittest.TestCase):
    def test_a_type_may_move_to_another_crate(self):
        local = "pub trait Local {} impl Local for Old {} pub fn make() -> Option<Old> { None }"
        base = f"mod private {{ {STRUCT} }} pub use private::*;"
        for export in ("pub use base::{Old, take};", "pub use base::*;"):
            new = {"base": base, "a": export + local, "b": USER.replace("a::", "base::")}
            self.assertEqual(breaks({"a": STRUCT + local, "b": USER}, new), set())

    def test_a_module_may_move_to_another_crate(self):
        module = f"pub mod log {{ {STRUCT} }}"
        for base, export in ((module, "pub use base::log;"), (STRUCT, "pub use base as log;")):
            self.assertEqual(breaks(module, {"base": base, "a": export}), set())
            changed = {"base": base.replace("pub const fn", "fn"), "a": export}
            self.assertEqual(breaks(module, changed), {"a::log::Old::method"})

    def test_a_move_needs_a_re_export(self):
        self.assertIn("a::Old", breaks(STRUCT, {"base": STRUCT, "a": ""}))

    def test_a_re_export_may_not_become_a_copy(self):
        old = {"base": ENUM, "a": "pub use base::Old;"}
        self.assertTrue(breaks(old, {"base": ENUM, "a": ENUM}))


class HiddenItems(unittest.TestCase):
    def test_a_hidden_item_may_change_or_go(self) -> None:
        old = "pub struct S; impl S { #[doc(hidden)] pub fn m() {} } #[doc(hidden)] #[derive(Clone)] pub struct H;"
        for new in ("pub struct S;", old.replace("m()", "m(_: u8)").replace("#[derive(Clone)]", "")):
            self.assertEqual(breaks(old, new), set())

    def test_a_released_item_may_not_be_hidden(self) -> None:
        for item, path in [("pub fn take", "a::take"), ("pub const fn", "a::Old::method"), ("pub field", "a::Old::field")]:
            self.assertIn(path, breaks(STRUCT, STRUCT.replace(item, f"#[doc(hidden)] {item}")))

    def test_a_hidden_member_may_not_extend_a_closed_list(self) -> None:
        for old, before, member in [(STRUCT, "pub field", "pub extra: u8,"), (ENUM, "Unit,", "Extra,")]:
            self.assertIn("a::Old", breaks(old, old.replace(before, f"#[doc(hidden)] {member} {before}")))


if __name__ == "__main__":
    unittest.main()
