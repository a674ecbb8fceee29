//! The crates of the workspace, and the top-level modules of each crate, form strict layers.

use std::collections::{BTreeSet, VecDeque};
use std::fs;

use crate::imports::{self, Imports};
use crate::workspace::{ROOT, crates};

/// The workspace crates that each crate depends on, as shown in `ARCHITECTURE.md`.
const DEPENDENCIES: &[(&str, &str)] = &[
    ("api", ""),
    ("backup", "client common"),
    ("bench", "common grpc"),
    (
        "cli",
        "backup bench client common grpc placement router store",
    ),
    ("client", "api"),
    ("common", ""),
    (
        "fuzz",
        "api backup cli common lsm placement raft router store",
    ),
    ("grpc", ""),
    ("lsm", "common"),
    ("placement", "api common raft"),
    ("raft", "common lsm"),
    ("router", "backup common grpc"),
    ("soak", "grpc"),
    ("store", "common lsm raft"),
    (
        "tests",
        "backup cli client common grpc placement raft router store",
    ),
];

/// Crates whose layers have a fixed order, from the bottom up, as described in their `lib.rs`.
/// Modules in one layer do not import each other. In other crates, any order will do.
///
/// A feature that spans several layers has each of its submodules listed, as `feature::part`.
const LAYERS: &[(&str, &str)] = &[
    (
        "store",
        "metrics failpoint < storage < fsm < lifecycle consistency_check::state hibernation::state \
         < context < replica consistency_check::checksum < host < admin \
         < feed health sequencer hibernation::loops consistency_check::verdict \
         < worker consistency_check::coordinator consistency_check::scheduler \
         < placement < server",
    ),
    (
        "router",
        "config metrics < auth < problem < cluster < data < api < server < testing",
    ),
    (
        "placement",
        "operator < fsm < cluster plan < execution < schedule stats < config metrics \
         < membership < coordinator < recovery < api < server",
    ),
];

/// Modules that count as part of another one. `Replica` holds the types of `hibernation::replica`,
/// which adds methods to `Replica`, so neither can be below the other.
const PARTS: &[(&str, &str)] = &[("hibernation::replica", "replica")];

/// The layers within top-level modules of the router, as described in their `mod.rs`.
const ROUTER_LAYERS: &[(&str, &str)] = &[
    ("api", "memory < transport < request < http etcd"),
    (
        "cluster",
        "routing < diagnostics < dispatch < probe < membership",
    ),
    ("data", "kv < txn < lease watch < admission"),
];

fn lookup<'a>(table: &[(&str, &'a str)], name: &str) -> Option<&'a str> {
    Some(table.iter().find(|(other, _)| *other == name)?.1)
}

/// Scans a crate, and divides the modules whose submodules appear in `layers`.
fn scan_crate(root: &str, layers: Option<&str>, read: &dyn Fn(&str) -> Option<String>) -> Imports {
    let names = layers.unwrap_or_default().split(' ');
    let divided = Vec::from_iter(names.filter_map(|name| Some(name.split_once("::")?.0)));
    let whole = |name: String| lookup(PARTS, &name).map_or(name, str::to_owned);
    imports::scan(root, &divided, read)
        .into_iter()
        .map(|((from, to), file)| ((whole(from), whole(to)), file))
        .filter(|((from, to), _)| from != to)
        .collect()
}

/// Describes each import that is part of a cycle or goes against the order of `layers`.
fn violations(imports: &Imports, layers: Option<&str>) -> Vec<String> {
    let layer = |name: &str| {
        layers?
            .split('<')
            .position(|layer| layer.split(' ').any(|other| other == name))
    };

    let mut violations = Vec::new();
    for ((from, to), file) in imports {
        let is_lower = layer(to).is_some() && layer(to) < layer(from);
        if let Some(path) = shortest_path(imports, to, from) {
            violations.push(format!("{file}: cycle {from} -> {path}"));
        } else if layers.is_some() && from != imports::CRATE_ROOT && !is_lower {
            violations.push(format!("{file}: {to} is not in a layer below {from}"));
        }
    }
    violations
}

fn shortest_path(imports: &Imports, start: &str, end: &str) -> Option<String> {
    let mut seen = BTreeSet::new();
    let mut queue = VecDeque::from([(start, start.to_owned())]);
    while let Some((module, path)) = queue.pop_front() {
        if module == end {
            return Some(path);
        }
        for (from, to) in imports.keys() {
            if from == module && seen.insert(to) {
                queue.push_back((to, format!("{path} -> {to}")));
            }
        }
    }
    None
}

#[test]
fn crates_have_only_the_listed_dependencies() {
    let crates = crates();
    for member in &crates {
        let actual = member.dependencies.join(" ");
        assert_eq!(
            Some(&*actual),
            lookup(DEPENDENCIES, &member.name),
            "dependencies of {}",
            member.name
        );
    }
    assert_eq!(crates.len(), DEPENDENCIES.len());
}

#[test]
fn modules_import_only_lower_layers() {
    let mut report = String::new();
    for member in crates() {
        let read = |file: &str| fs::read_to_string(member.dir.join("src").join(file)).ok();
        let root = read("lib.rs").map_or("main.rs", |_| "lib.rs");
        let layers = lookup(LAYERS, &member.name);
        let imports = scan_crate(root, layers, &read);
        assert!(layers.is_none() || !imports.is_empty(), "{}", member.name);
        for violation in violations(&imports, layers) {
            report += &format!("\n{}: {violation}", member.name);
        }
    }
    assert!(report.is_empty(), "{report}");
}

#[test]
fn router_submodules_import_only_lower_layers() {
    for (module, layers) in ROUTER_LAYERS {
        // Scan the module as if it were a crate, and the rest of the router another one.
        let read = |file: &str| {
            let text = fs::read_to_string(format!("{ROOT}/router/src/{module}/{file}")).ok()?;
            let text = text.replace("crate::", "router::");
            Some(text.replace(&format!("router::{module}::"), "crate::"))
        };
        let imports = imports::scan("mod.rs", &[], &read);
        assert!(!imports.is_empty(), "{module}");
        assert_eq!(violations(&imports, Some(layers)), [""; 0], "{module}");
    }
}

/// Checks a crate in which `high` imports `low`, and `code` is the module `low::inner`.
fn check_example(code: &str, layers: Option<&str>) -> Vec<String> {
    let files = [
        (
            "lib.rs",
            "mod high; mod low; mod other {}
             pub use self::high::{A, nested::B as Renamed};
             pub use {high::C, low::Own, std::io::Error};
             pub struct Wrapper(A);",
        ),
        ("high.rs", "use crate::low::Own; macro_rules! exported {}"),
        ("low/mod.rs", "mod inner;"),
        ("low/inner.rs", code),
    ];
    let read = |file: &str| lookup(&files, file).map(str::to_owned);
    violations(&scan_crate("lib.rs", layers, &read), layers)
}

#[test]
fn every_form_of_upward_import_is_a_violation() {
    for code in [
        "use crate::high::A;",
        "use crate::{low::{self, Own as O}, {high::{A, C}}};",
        "use super::super::high;",
        "use super::{Own, super::high};",
        "mod inline { use super::super::super::high; }",
        "use crate::A;",
        "use crate::C;",
        "use crate::Renamed;",
        "use crate::Wrapper;",
        "use crate::*;",
        "use crate as root;",
        "crate::exported!();",
        "fn f<'a>() { g!('\"', '\\'', \"//\", r\"\\\", crate::high::f::<u8>()) }",
        "#[cfg(test)] mod tests { fn f() {} } use crate::high;",
        "#[cfg(test)] use std::fs; mod inline { use crate::high; }",
    ] {
        let found = check_example(code, None).join("\n");
        assert!(found.contains("low/inner.rs: cycle low -> "), "{code}");
    }
}

#[test]
fn comments_strings_tests_and_downward_imports_are_allowed() {
    for code in [
        "use crate::{Error, Own, other};",
        "use super::high;",
        "mod inline { pub(crate) use super::super::high; }",
        "/// [`crate::high`]\n/* crate::high */",
        r##"f!("\" crate::high", r#"" crate::high"#);"##,
        "#[cfg(test)] pub(crate) mod tests { fn f() {} use crate::high; }",
    ] {
        assert_eq!(check_example(code, None), [""; 0], "{code}");
    }
}

#[test]
fn fixed_order_is_enforced_without_a_cycle() {
    let check = |layers| check_example("use crate::other;", Some(layers));
    assert_eq!(check("other < low < high"), [""; 0]);
    for layers in ["low < other < high", "low other < high", "low < high"] {
        assert_eq!(
            check(layers),
            ["low/inner.rs: other is not in a layer below low"]
        );
    }
}

#[test]
fn parts_of_a_feature_have_their_own_layers() {
    let check = |state: &str| {
        let root = format!(
            "mod middle {{ use crate::feature::state; }}
             mod feature {{ mod state {{ {state} }} mod loops {{ use crate::middle; }} }}"
        );
        let layers = Some("feature::state < middle < feature::loops");
        let imports = scan_crate("lib.rs", layers, &|_| Some(root.clone()));
        violations(&imports, layers)
    };
    assert_eq!(check(""), [""; 0]);
    for code in ["use crate::middle;", "use super::loops;", "use super::*;"] {
        assert!(!check(code).is_empty(), "{code}");
    }
}
