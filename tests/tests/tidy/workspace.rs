//! The crates of the workspace, as Cargo reports them.

use std::path::PathBuf;
use std::process::Command;

pub(crate) const ROOT: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/..");

/// A workspace member. Names omit the `holdfast-` prefix.
pub(crate) struct Crate {
    pub(crate) name: String,
    pub(crate) dir: PathBuf,
    /// The members that it depends on directly, with any features. Excludes dev-dependencies.
    pub(crate) dependencies: Vec<String>,
}

pub(crate) fn crates() -> Vec<Crate> {
    let tree = cargo_tree("--workspace --all-features --edges no-dev --depth 1 --no-dedupe");

    // Each paragraph has a member and then its dependencies. Local crates have the form
    // `name version (/path)`.
    let parse = |paragraph: &str| {
        let mut local = paragraph.lines().filter_map(|line| {
            let (name, rest) = line.trim_start_matches("holdfast-").split_once(' ')?;
            let dir = rest[rest.find("(/")? + 1..].strip_suffix(')')?;
            Some((name.to_owned(), PathBuf::from(dir)))
        });
        let (name, dir) = local.next().expect("a paragraph starts with a member");
        let dependencies = local.map(|(name, _)| name).collect();
        Crate {
            name,
            dir,
            dependencies,
        }
    };
    tree.split("\n\n").map(parse).collect()
}

/// Returns the output of `cargo tree`, with one package per line.
pub(crate) fn cargo_tree(arguments: &str) -> String {
    let output = Command::new(env!("CARGO"))
        .args(["tree", "--offline", "--prefix", "none"])
        .args(arguments.split(' '))
        .current_dir(ROOT)
        .output()
        .expect("run cargo tree");
    assert!(output.status.success(), "{output:?}");
    String::from_utf8(output.stdout).expect("output is UTF-8")
}
