//! Entry point for the fuzz target of `holdfast kv import`.

use std::io::Cursor;

use clap::Parser;

use super::ImportArgs;

/// The parser that a command line selects.
#[derive(Parser)]
pub struct Importer {
    #[command(flatten)]
    args: ImportArgs,
}

impl Importer {
    /// Parses `flags`, and exits if they are invalid.
    pub fn new(flags: &str) -> Self {
        Self::parse_from(format!("import - {flags}").split_whitespace())
    }

    /// Passes the key and the value of each row to `sink`. Returns true if the file is valid.
    pub fn read(&self, file: Vec<u8>, mut sink: impl FnMut(&[u8], &[u8])) -> bool {
        let result = self.args.parse.read(Cursor::new(file), b"", &mut |_, row| {
            sink(&row.key, &row.value);
            Ok(())
        });
        result.is_ok()
    }
}
