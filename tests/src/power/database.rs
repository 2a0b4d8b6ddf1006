//! `SQLite` workload: inserts one row per transaction, acknowledged when `sqlite3` confirms the
//! commit.

use std::io;
use std::path::Path;
use std::process::Command;

use super::{Expect, Workload};
use crate::sqlite::Sqlite;

#[derive(Default)]
pub(super) struct Database {
    program: Option<Sqlite>,
    attempted: u64,
    acknowledged: u64,
}

/// Executes `sql` and fails unless its last statement prints `expected`.
fn run(program: &mut Sqlite, sql: &str, expected: &str) -> io::Result<()> {
    match program.query(sql) {
        Ok(line) if line == expected => Ok(()),
        Ok(line) => Err(io::Error::other(format!(
            "unexpected sqlite3 output {line:?}"
        ))),
        Err(error) => Err(io::Error::other(error)),
    }
}

impl Workload for Database {
    fn name(&self) -> &'static str {
        "database"
    }

    fn setup(&mut self, dir: &Path) -> io::Result<()> {
        let mut program = Sqlite::start(&dir.join("db")).map_err(io::Error::other)?;
        // synchronous=FULL does not sync the directory after deleting the journal, so a power cut
        // could roll back a commit on any file system.
        let sql = "PRAGMA synchronous=EXTRA; CREATE TABLE t(n INTEGER PRIMARY KEY, text TEXT); \
                   SELECT 'made';";
        run(&mut program, sql, "made")?;
        self.program = Some(program);
        Ok(())
    }

    fn step(&mut self) -> io::Result<()> {
        let program = self.program.as_mut().ok_or(io::ErrorKind::NotFound)?;
        let number = self.attempted;
        self.attempted += 1;
        let text = "x".repeat(number as usize * 37 % 900);
        let sql = format!("INSERT INTO t VALUES({number}, '{text}'); SELECT {number};");
        run(program, &sql, &number.to_string())?;
        self.acknowledged = self.attempted;
        Ok(())
    }

    fn check(&mut self, dir: &Path, _expect: Expect) -> Result<(), String> {
        self.program = None;
        let output = Command::new("sqlite3")
            .arg(dir.join("db"))
            .arg("PRAGMA integrity_check; SELECT count(*), max(n) + 1 FROM t;")
            .output()
            .map_err(|error| error.to_string())?;
        let stdout = String::from_utf8_lossy(&output.stdout);
        let mut lines = stdout.lines();
        let intact = lines.next() == Some("ok");
        let counts = lines.next().and_then(|line| line.split_once('|'));
        let rows = counts
            .filter(|(rows, next)| rows == next)
            .and_then(|(rows, _)| rows.parse::<u64>().ok());
        // max(n) is NULL for an empty table.
        let rows = rows.or((counts == Some(("0", ""))).then_some(0));
        match rows {
            Some(rows) if intact && (self.acknowledged..=self.attempted).contains(&rows) => Ok(()),
            _ => Err(format!(
                "{} rows committed, {} attempted; sqlite3 output: {stdout}{}",
                self.acknowledged,
                self.attempted,
                String::from_utf8_lossy(&output.stderr)
            )),
        }
    }
}
