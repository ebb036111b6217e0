"""Each kind of breaking change is reported, and each compatible refactoring is not. Runs the real rustdoc."""

import json
import subprocess
import tempfile
import unittest
from concurrent.futures import ThreadPoolExecutor
from functools import cache
from pathlib import Path

from listing import Fact, breaks, facts_of, read, unplanned, write

POINT = "#[derive(Clone)] pub struct Point { pub x: u32 }"
IN_MODULE = f"pub mod geometry {{ {POINT} pub fn origin() -> Point {{ todo!() }} }}"

ENUM_AND_USER = "pub mod m { pub enum E { A } pub fn f(_: E) {} }"
# The real enum has grown, and the released one shadows it at the old path. `TYPE` is the one that `f` takes.
SHADOWED = """
    mod real { pub enum E { A, B } pub fn f(_: TYPE) {} }
    mod compat { pub enum E { A } }
    pub mod m { pub use crate::real::*; pub use crate::compat::E; }
"""

# What happens, the released source, today's source, and the path that must be reported.
BREAKING = [
    ("function takes a shadowed type", ENUM_AND_USER, SHADOWED.replace("TYPE", "E"), "m::f"),
    ("function removed", "pub fn f() {}", "", "f"),
    ("function made private", "pub fn f() {}", "pub(crate) fn f() {}", "f"),
    ("hidden item removed", "#[doc(hidden)] pub fn f() {}", "", "f"),
    ("type renamed", POINT, POINT.replace("Point", "Dot"), "Point"),
    ("re-export removed", f"{IN_MODULE} pub use geometry as g;", IN_MODULE, "g::Point"),
    ("parameter retyped", "pub fn f(_: &str) {}", "pub fn f(_: String) {}", "f"),
    ("result retyped", "pub fn f() -> Vec<u32> { todo!() }", "pub fn f() -> Vec<u64> { todo!() }", "f"),
    ("error retyped", "pub fn f(_: std::io::Error) {}", "pub fn f(_: std::fmt::Error) {}", "f"),
    ("field retyped", POINT, POINT.replace("u32", "u64"), "Point"),
    ("constant retyped", "pub const N: u32 = 1;", "pub const N: usize = 1;", "N"),
    ("alias retyped", "pub type Id = u32;", "pub type Id = u64;", "Id"),
    ("public field added", POINT, POINT.replace("u32", "u32, pub y: u32"), "Point"),
    ("private field added", POINT, POINT.replace("u32", "u32, y: u32"), "Point"),
    ("tuple field added", "pub struct Id(pub u8);", "pub struct Id(pub u8, u8);", "Id"),
    ("made non-exhaustive", POINT, f"#[non_exhaustive] {POINT}", "Point"),
    ("variant added", "pub enum E { A }", "pub enum E { A, B }", "E"),
    ("hidden variant added", "pub enum E { A }", "pub enum E { A, #[doc(hidden)] B }", "E"),
    ("variants reordered", "pub enum E { A, B }", "pub enum E { B, A }", "E"),
    ("variant grew", "pub enum E { A { x: u8 } }", "pub enum E { A { x: u8, y: u8 } }", "E::A"),
    ("enum became an alias", "pub enum E { A }", "pub enum F { A } pub type E = F;", "E"),
    ("derive removed", POINT, POINT.replace("Clone", "Debug"), "Point"),
    ("no longer Send", "pub struct S(u8);", "pub struct S(std::rc::Rc<u8>);", "S"),
    ("no longer const", "pub const fn f() {}", "pub fn f() {}", "f"),
    ("made async", "pub fn f() {}", "pub async fn f() {}", "f"),
    ("bound added", "pub fn f<T>(_: T) {}", "pub fn f<T: Copy>(_: T) {}", "f"),
    ("receiver changed", "pub struct S; impl S { pub fn f(&self) {} }", "pub struct S; impl S { pub fn f(&mut self) {} }", "S::f"),
    ("required method added", "pub trait T {}", "pub trait T { fn f(&self); }", "T"),
    ("default body removed", "pub trait T { fn f(&self) {} }", "pub trait T { fn f(&self); }", "T"),
    ("supertrait added", "pub trait T {}", "pub trait T: Send {}", "T"),
    (
        "associated type changed",
        "pub trait T { type A; } impl T for u8 { type A = u8; }",
        "pub trait T { type A; } impl T for u8 { type A = u16; }",
        "T",
    ),
    (
        "function takes the new type of the same name",
        f"{POINT} pub fn f(_: Point) {{}}",
        f"{POINT} pub mod v2 {{ {POINT} }} pub fn f(_: v2::Point) {{}}",
        "f",
    ),
]

COMPATIBLE = [
    (
        "definition moved, deprecated and re-exported",
        IN_MODULE,
        (
            f"mod compat {{ #[deprecated] {POINT} }}"
            "pub mod geometry { pub use crate::compat::*; pub fn origin() -> Point { todo!() } }"
        ),
    ),
    ("released type shadows a glob", ENUM_AND_USER, SHADOWED.replace("TYPE", "crate::compat::E")),
    ("module moved and re-exported", IN_MODULE, f"mod base {{ {IN_MODULE} }} pub use base::geometry;"),
    ("shorter path added", IN_MODULE, f"{IN_MODULE} pub use geometry::Point;"),
    ("struct renamed with an alias", POINT, POINT.replace("Point", "Dot") + "#[deprecated] pub type Point = Dot;"),
    ("enum renamed with a re-export", "pub enum E { A }", "pub enum F { A } pub use F as E;"),
    ("parameters renamed", "pub fn f<'a, T: Copy>(a: &'a T) {}", "pub fn f<'b, U>(b: &'b U) where U: Copy {}"),
    ("Self spelled out", "pub struct S; impl S { pub fn f() -> Self { S } }", "pub struct S; impl S { pub fn f() -> S { S } }"),
    ("private fields changed", "pub struct S { a: u8 }", "pub struct S { b: String, c: u8 }"),
    ("non-exhaustive enum grew", "#[non_exhaustive] pub enum E { A }", "#[non_exhaustive] pub enum E { A, B }"),
    ("derive added", POINT, POINT.replace("Clone", "Clone, Debug")),
    ("made const", "pub fn f() {}", "pub const fn f() {}"),
    ("provided method added", "pub trait T {}", "pub trait T { fn f(&self) {} }"),
    ("unstable item removed", "#[doc(hidden)] pub mod unstable { pub fn f() {} }", ""),
]


@cache
def documented(source: str) -> str:
    with tempfile.TemporaryDirectory() as folder:
        command = [Path(__file__).with_name("rustdoc"), "-", "--edition=2024", "--crate-name=seam", "--crate-type=lib"]
        subprocess.run([*command, "-o", folder], input=source, text=True, check=True)
        return Path(folder, "seam.json").read_text()


def listed(source: str, released: set[Fact]) -> set[Fact]:
    return facts_of(json.loads(documented(source)), released)


def compared(before: str, after: str) -> tuple[set[Fact], set[Fact]]:
    released = read(write(listed(before, set())))
    return released, listed(after, released)


class ListingTest(unittest.TestCase):
    @classmethod
    def setUpClass(cls):
        with ThreadPoolExecutor(4) as pool:
            list(pool.map(documented, {source for case in BREAKING + COMPATIBLE for source in case[1:3]}))

    def test_breaking_changes_are_reported(self):
        for name, before, after, path in BREAKING:
            with self.subTest(name):
                self.assertIn(path, [message.split()[0] for message in breaks(*compared(before, after))])

    def test_compatible_changes_pass(self):
        for name, before, after in COMPATIBLE:
            with self.subTest(name):
                self.assertEqual(breaks(*compared(before, after)), [])

    def test_a_change_shows_both_forms(self):
        found = breaks(*compared("pub const N: u32 = 1;", "pub const N: usize = 1;"))
        self.assertEqual(found, ["N changed\n    was: const u32\n    now: const usize"])

    def test_a_new_variant_is_one_problem(self):
        released, current = compared("pub enum E { A }", "pub enum E { A, B }")
        found = breaks(released, current) + unplanned(released, current, set())
        self.assertEqual(found, ["E gained B, which breaks exhaustive patterns and literals"])

    def test_new_items_must_be_planned(self):
        released, current = compared(POINT, POINT + "impl Point { pub fn f() {} } #[doc(hidden)] pub fn g() {}")
        self.assertEqual([message.split()[0] for message in unplanned(released, current, set())], ["Point::f", "g"])
        self.assertEqual(unplanned(released, current, {"Point::f", "g"}), [])

    def test_new_types_must_be_able_to_grow(self):
        source = "pub mod m { pub enum A { X } #[non_exhaustive] pub enum B { X } pub struct C(u8); }"
        found = unplanned(*compared("", source), {"m"})
        self.assertEqual(found, ["m::A is a new public type, and must be #[non_exhaustive]"])

    def test_unstable_items_need_no_plan(self):
        source = f"mod inner {{ {POINT} }} #[doc(hidden)] pub mod unstable {{ pub use crate::inner::Point; }}"
        self.assertEqual(unplanned(*compared("", source), set()), [])


if __name__ == "__main__":
    unittest.main()
