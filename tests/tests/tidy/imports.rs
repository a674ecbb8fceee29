//! Finds the imports between the top-level modules of a crate.
//!
//! The scan works on tokens, so it also sees paths in expressions, attributes and macros. It skips
//! `#[cfg(test)]` modules. A name that the crate root re-exports counts for the module that it
//! comes from. The items that the root defines count as one more module, [`CRATE_ROOT`].
//!
//! A *divided* module holds one feature whose parts belong to different layers. Each of its
//! submodules counts as a top-level module, with a name like `hibernation::state`.

use std::collections::BTreeMap;

pub(crate) const CRATE_ROOT: &str = "crate";

/// For each pair of an importing and an imported module, one file with such an import.
pub(crate) type Imports = BTreeMap<(String, String), String>;

/// Scans the crate that starts at the file `root`. `read` returns the text of a file in `src/`.
pub(crate) fn scan(root: &str, divided: &[&str], read: &dyn Fn(&str) -> Option<String>) -> Imports {
    let mut scanner = Scanner {
        read,
        divided,
        origins: BTreeMap::new(),
        uses: Imports::new(),
    };
    scanner.scan_file(&[root.to_owned()], &[]);

    let mut imports = Imports::new();
    for ((from, name), file) in &scanner.uses {
        for to in scanner.resolve(name).into_iter().filter(|to| to != from) {
            imports.insert((from.clone(), to.to_owned()), file.clone());
        }
    }
    imports
}

struct Scanner<'a> {
    read: &'a dyn Fn(&str) -> Option<String>,
    divided: &'a [&'a str],
    /// The top-level module or other crate that each name in the crate root comes from. A module
    /// is its own origin.
    origins: BTreeMap<String, String>,
    /// The names in the crate root that each top-level module uses.
    uses: Imports,
}

impl Scanner<'_> {
    /// Returns the top-level name that a path from the crate root starts with.
    fn top_level(&self, path: &[&str]) -> Option<String> {
        match path {
            [module, part, ..] if self.divided.contains(module) => {
                Some(format!("{module}::{part}"))
            }
            [name, ..] => Some((*name).to_owned()),
            [] => None,
        }
    }

    /// Returns the modules that a name in the crate root stands for.
    fn resolve(&self, name: &str) -> Vec<&str> {
        let is_module = |name: &&String| self.origins.get(*name) == Some(*name);
        match (name, self.origins.get(name)) {
            // A glob import of the root gives access to every module.
            ("*", _) => self
                .origins
                .keys()
                .filter(is_module)
                .map(String::as_str)
                .collect(),
            (_, Some(origin)) if is_module(&origin) => vec![origin],
            // The name is re-exported from something that the root itself imports.
            (_, Some(origin)) if self.origins.contains_key(origin) => self.resolve(origin),
            // The name comes from another crate.
            (_, Some(_)) => Vec::new(),
            // Any other name counts as an item that the root defines.
            (_, None) => vec![CRATE_ROOT],
        }
    }

    fn scan_file(&mut self, candidates: &[String], module: &[&str]) {
        let (file, text) = candidates
            .iter()
            .find_map(|file| Some((file, (self.read)(file)?)))
            .unwrap_or_else(|| panic!("cannot read any of {candidates:?}"));
        self.scan_module(&mut &tokenize(&text)[..], module, file);
    }

    /// Consumes the tokens of a module's body.
    fn scan_module<'a>(&mut self, tokens: &mut &[&'a str], module: &[&'a str], file: &str) {
        let top = self.top_level(module).unwrap_or(CRATE_ROOT.to_owned());
        let mut is_test = false;
        while let [token, after @ ..] = *tokens {
            let mut used = Vec::new();
            match *tokens {
                ["mod", name, end @ (";" | "{"), rest @ ..] => {
                    *tokens = rest;
                    let body = (*end == "{").then(|| take_block(tokens));
                    if !std::mem::take(&mut is_test) {
                        self.scan_child(body, &[module, &[name]].concat(), file);
                    }
                }
                ["#", "[", "cfg", "(", "test", ")", "]", rest @ ..] => {
                    (*tokens, is_test) = (rest, true);
                }
                ["macro_rules", "!", name, rest @ ..] => {
                    // An exported macro is named through the crate root.
                    if !module.is_empty() {
                        self.origins
                            .entry((*name).to_owned())
                            .or_insert(top.clone());
                    }
                    *tokens = rest;
                }
                ["use", rest @ ..] if module.is_empty() => {
                    *tokens = rest;
                    for (path, name) in take_paths(tokens, Vec::new()) {
                        match (path.first(), name) {
                            // The root counts as defining the names that a glob imports.
                            (Some(origin), "*") => used.push((*origin).to_owned()),
                            (Some(origin), _) => {
                                self.origins
                                    .entry(name.to_owned())
                                    .or_insert((*origin).to_owned());
                            }
                            (None, _) => {}
                        }
                    }
                }
                ["crate" | "super" | "self", "::", ..] | ["crate" | "super", "as", ..] => {
                    // An alias of the root gives access to all its names.
                    for (path, _) in take_paths(tokens, module.to_vec()) {
                        used.push(self.top_level(&path).unwrap_or("*".to_owned()));
                    }
                }
                _ => {
                    // A `#[cfg(test)]` on another kind of item must not apply to the next module.
                    is_test &= !matches!(*token, ";" | "{" | ",");
                    // The root needs no prefix to name a module or an import.
                    if module.is_empty() && *token != "*" {
                        used.push((*token).to_owned());
                    }
                    *tokens = after;
                }
            }

            for name in used {
                self.uses.insert((top.clone(), name), file.to_owned());
            }
        }
    }

    /// Scans a module that is declared in `file`, from its inline `body` or else its own file.
    fn scan_child(&mut self, body: Option<&[&str]>, module: &[&str], file: &str) {
        let top = self.top_level(module).expect("a child has a name");
        self.origins.insert(top.clone(), top);
        let path = module.join("/");
        match body {
            Some(mut body) => self.scan_module(&mut body, module, file),
            None => self.scan_file(&[format!("{path}.rs"), format!("{path}/mod.rs")], module),
        }
    }
}

/// Consumes a path or a `use` tree that is relative to `path`. Returns each of its paths from the
/// crate root, and the name that it binds.
fn take_paths<'a>(tokens: &mut &[&'a str], mut path: Vec<&'a str>) -> Vec<(Vec<&'a str>, &'a str)> {
    while let Some(segment) = tokens.split_off_first() {
        match *segment {
            "{" => {
                let mut group = take_block(tokens);
                let mut paths = Vec::new();
                while !group.is_empty() {
                    paths.extend(take_paths(&mut group, path.clone()));
                    group = group.strip_prefix(&[","]).unwrap_or(group);
                }
                return paths;
            }
            "crate" => path.clear(),
            "super" => drop(path.pop()),
            "self" => {}
            name => path.push(name),
        }

        match *tokens {
            ["::", rest @ ..] => *tokens = rest,
            ["as", alias, rest @ ..] => {
                *tokens = rest;
                return vec![(path, alias)];
            }
            _ => break,
        }
    }

    let name = path.last().copied().unwrap_or_default();
    vec![(path, name)]
}

/// Consumes the rest of a block after its opening brace, and returns its contents.
fn take_block<'a, 'b>(tokens: &mut &'a [&'b str]) -> &'a [&'b str] {
    let mut depth = 1;
    let end = tokens.iter().position(|token| {
        depth += i32::from(*token == "{") - i32::from(*token == "}");
        depth == 0
    });
    let (block, rest) = tokens.split_at(end.expect("braces are balanced"));
    *tokens = &rest[1..];
    block
}

/// Splits source code into words, literals, `::` and single characters. Drops comments.
fn tokenize(mut text: &str) -> Vec<&str> {
    let mut tokens = Vec::new();
    while !text.is_empty() {
        let (token, rest) = text.split_at(token_length(text).unwrap_or(text.len()));
        if !token.starts_with("//") && !token.starts_with("/*") {
            tokens.push(token);
        }
        text = rest.trim_start();
    }
    tokens
}

/// Returns the length of the first token, or `None` if it extends to the end of `text`.
fn token_length(text: &str) -> Option<usize> {
    let through = |from: usize, end: &str| Some(from + text[from..].find(end)? + end.len());

    // A raw string ends at a quote that is followed by as many `#` as it started with.
    let word = text.find(|c: char| !c.is_alphanumeric() && c != '_')?;
    let quote = word + text[word..].find(|c| c != '#')?;
    if matches!(&text[..word], "r" | "br") && text[quote..].starts_with('"') {
        return through(quote + 1, &format!("\"{}", &text[word..quote]));
    }

    let mut chars = text.chars();
    match (chars.next()?, chars.next()?, chars.next()) {
        ('/', '/', _) => through(2, "\n"),
        ('/', '*', _) => through(2, "*/"),
        (':', ':', _) => Some(2),
        // Character literals, with and without an escape. A lifetime matches neither.
        ('\'', '\\', _) => through(3, "'"),
        ('\'', _, Some('\'')) => through(1, "'"),
        ('"', ..) => {
            let mut end = 1;
            while *text.as_bytes().get(end)? != b'"' {
                end += if text.as_bytes()[end] == b'\\' { 2 } else { 1 };
            }
            Some(end + 1)
        }
        (first, ..) => Some(word.max(first.len_utf8())),
    }
}
