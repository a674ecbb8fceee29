//! Repository conventions that the compiler does not check.

mod imports;
mod layers;
mod workspace;

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use self::workspace::{ROOT, cargo_tree, crates};

fn sources() -> Vec<PathBuf> {
    fn walk(dir: &Path, paths: &mut Vec<PathBuf>) {
        for entry in fs::read_dir(dir).expect("read source directory").flatten() {
            let path = entry.path();
            if path.is_dir() {
                walk(&path, paths);
            } else if path.extension().is_some_and(|extension| extension == "rs") {
                paths.push(path);
            }
        }
    }
    let mut paths = Vec::new();
    for member in crates() {
        walk(&member.dir, &mut paths);
    }
    paths
}

#[test]
fn no_module_has_a_vague_name() {
    let vague = [
        "util",
        "utils",
        "helper",
        "helpers",
        "manager",
        "misc",
        "common_utils",
    ];
    let offenders: Vec<_> = sources()
        .into_iter()
        .filter(|path| {
            path.file_stem()
                .and_then(|stem| stem.to_str())
                .is_some_and(|stem| vague.contains(&stem))
        })
        .collect();
    assert!(offenders.is_empty(), "{offenders:?}");
}

#[test]
fn every_crate_forbids_unsafe_code() {
    for member in crates() {
        let read = |root| fs::read_to_string(member.dir.join(root));
        let text = read("src/lib.rs").or_else(|_| read("src/main.rs"));
        let text = text.expect("read the crate root");
        assert!(text.contains("#![forbid(unsafe_code)]"), "{}", member.name);
    }
}

#[test]
fn router_has_no_raft_or_storage_dependency() {
    assert_no_raft_or_storage_dependency(&["-p", "holdfast-router"]);
}

/// The router must be able to use the backup format and its writer.
#[test]
fn backup_writer_has_no_raft_or_storage_dependency() {
    assert_no_raft_or_storage_dependency(&["-p", "holdfast-backup", "--no-default-features"]);
}

fn assert_no_raft_or_storage_dependency(package: &[&str]) {
    let tree = cargo_tree(&format!("{} --edges normal", package.join(" ")));
    assert!(tree.contains("hyper"), "not a dependency tree: {tree}");
    for crate_name in [
        "openraft",
        "fjall",
        "lsm-tree",
        "holdfast-store",
        "holdfast-placement",
    ] {
        assert!(
            !tree
                .lines()
                .any(|line| line.starts_with(&format!("{crate_name} "))),
            "{package:?} depends on {crate_name}"
        );
    }
}

/// A path dependency or a `[patch]` has no `source` in the lock file, and a fork has a git source.
#[test]
fn all_dependencies_are_published_crates() {
    for lock_file in ["Cargo.lock", "fuzz/cargo-fuzz/Cargo.lock"] {
        let text = fs::read_to_string(Path::new(ROOT).join(lock_file)).expect("read lock file");
        for package in text.split("[[package]]").skip(1) {
            let is_workspace_crate = package.contains("name = \"holdfast");
            let is_published = package.contains("source = \"registry+");
            assert!(is_workspace_crate || is_published, "{lock_file}: {package}");
        }
    }
}

#[test]
fn every_patch_applies() {
    let patches: Vec<_> = fs::read_dir(Path::new(ROOT).join("tests/mutants"))
        .expect("read tests/mutants")
        .map(|entry| entry.expect("read directory entry").path())
        .filter(|path| path.extension() == Some("patch".as_ref()))
        .collect();
    assert!(!patches.is_empty());
    for patch in patches {
        let output = Command::new("git")
            .args(["apply", "--check"])
            .arg(&patch)
            .current_dir(ROOT)
            .output()
            .expect("run git");
        let error = String::from_utf8_lossy(&output.stderr);
        assert!(output.status.success(), "{}: {error}", patch.display());
    }
}

#[test]
fn every_readme_guarantee_links_to_a_test() {
    let read = |path: &str| fs::read_to_string(Path::new(ROOT).join(path)).expect(path);
    let readme = read("README.md");
    let section = readme
        .split("\n## ")
        .find(|section| section.starts_with("Guarantees"))
        .expect("the README has a section on guarantees");
    assert!(section.contains("\n* "), "no guarantees are listed");
    for guarantee in section.split("\n* ").skip(1) {
        assert!(guarantee.contains("[`"), "no test for {guarantee}");
        for link in guarantee.split("[`").skip(1) {
            let (name, rest) = link.split_once("`](").expect("link has a target");
            let (path, _) = rest.split_once(')').expect("link is closed");
            let source = read(path);
            let signature = format!("fn {name}(");
            let is_test = source
                .lines()
                .zip(source.lines().skip(1))
                .any(|(above, line)| {
                    line.contains(&signature) && above.starts_with("#[") && above.contains("test")
                });
            assert!(is_test, "{path} has no test `{name}`");
        }
    }
}
