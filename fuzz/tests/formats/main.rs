//! Checks this build against the formats and apply rules of every cluster version that it supports.
//!
//! `tests/fixtures/VERSION` holds the [`schemas`], [`samples`] and [`replay`] logs of a version.
//! `just formats` writes them until the version is released. In the text files, anything after
//! ` # ` is a comment. See "Change a format" in `CONTRIBUTING.md`.

mod placement_log;
mod range_log;
mod replay;
mod samples;
mod schemas;

use std::fs;
use std::path::{Path, PathBuf};

use holdfast_common::types::version::{ClusterVersion, RELEASE, SupportedVersions};

const FIXTURES: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../tests/fixtures");
const RELEASES: &str = include_str!("../../../tests/fixtures/releases.toml");
const NEWEST: ClusterVersion = SupportedVersions::BINARY.newest;

/// Returns the cluster version of a release such as `0.3.1`.
fn version_of(release: &str) -> ClusterVersion {
    let mut numbers = release.split('.').map(|number| number.parse().ok());
    let mut next = || numbers.next().flatten().expect("a release number");
    ClusterVersion(next(), next())
}

/// Returns the versions in the text of `releases.toml`.
fn released(releases: &str) -> impl Iterator<Item = ClusterVersion> {
    let lines = releases.lines().map(str::trim);
    let entries = lines.filter(|line| !line.is_empty() && !line.starts_with('#'));
    entries.map(|line| version_of(line.trim_start_matches('"')))
}

/// Returns the supported versions, newest first.
fn supported() -> Vec<ClusterVersion> {
    let mut versions = vec![NEWEST, SupportedVersions::BINARY.oldest];
    versions.dedup();
    versions
}

/// The bless rule: only the files of the binary's own version may change, until it is released.
fn may_bless(version: ClusterVersion, releases: &str) -> bool {
    version == NEWEST && released(releases).all(|released| released < version)
}

fn path(version: ClusterVersion, name: &str) -> PathBuf {
    Path::new(FIXTURES).join(format!("{version}/{name}"))
}

/// Reads a file of `version`. With `HOLDFAST_BLESS=1`, first writes it if [`may_bless`] allows.
fn read(version: ClusterVersion, name: &str, generate: impl FnOnce() -> Vec<u8>) -> Vec<u8> {
    let file = path(version, name);
    if std::env::var_os("HOLDFAST_BLESS").is_some() && may_bless(version, RELEASES) {
        fs::create_dir_all(path(version, "")).expect("create the directory");
        fs::write(&file, generate()).expect("write the file");
    }
    fs::read(file).unwrap_or_else(|error| fail(version, name, &error.to_string()))
}

/// Like [`read`] for a text file. Returns its lines without comments.
fn read_lines(version: ClusterVersion, name: &str, today: &[String]) -> Vec<String> {
    let text = read(version, name, || (today.join("\n") + "\n").into_bytes());
    let text = String::from_utf8(text).expect("a text file");
    text.lines().map(|it| without_comment(it).into()).collect()
}

fn without_comment(line: &str) -> &str {
    line.split_once(" # ").map_or(line, |(text, _)| text)
}

fn fail(version: ClusterVersion, name: &str, difference: &str) -> ! {
    let advice = if may_bless(version, RELEASES) {
        "is not released. If the change is intended, run `just formats` and review the diff"
    } else {
        "is released, so its files cannot be regenerated. Undo the change, or gate it on the next \
         version: see \"Change a format\" in CONTRIBUTING.md"
    };
    panic!("tests/fixtures/{version}/{name}: {difference}\nVersion {version} {advice}.");
}

#[test]
fn only_the_newest_version_can_be_blessed_and_only_until_its_release() {
    let previous = "# A comment.\n\"0.2.0\" = \"abc\"\n";
    assert!(may_bless(NEWEST, previous));
    assert!(!may_bless(ClusterVersion(0, 2), ""));
    let releases = format!("{previous}\"{NEWEST}.0\" = \"def\"\n");
    assert!(!may_bless(NEWEST, &releases));
}

#[test]
fn every_release_has_a_data_directory() {
    for version in released(RELEASES) {
        let archive = Path::new(FIXTURES).join(format!("{version}.0.tar.gz"));
        assert!(archive.exists(), "{} is missing", archive.display());
    }
}

#[test]
fn binary_supports_its_own_version_and_the_previous_release() {
    let newest = version_of(RELEASE);
    let previous = released(RELEASES).filter(|it| *it < newest).max();
    let oldest = previous.unwrap_or(ClusterVersion::V0_3);
    assert_eq!(
        SupportedVersions::BINARY,
        SupportedVersions { oldest, newest },
        "`SupportedVersions::BINARY` must agree with Cargo.toml and tests/fixtures/releases.toml"
    );
}
