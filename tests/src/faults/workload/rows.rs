//! A workload in which all clients insert into one `SQLite` database.

use std::path::Path;

use super::{Workload, token};
use crate::faults::clients::{MountRoot, WorkerContext};
use crate::faults::history::{Op, OpResult, Token};
use crate::sqlite::Sqlite;

const WORKLOAD_ID: u8 = 5;
/// `SQLite` busy timeout in ms, longer than any fault.
const BUSY_MS: u32 = 600_000;

#[derive(Default)]
pub(super) struct Rows {
    process: Option<(u64, Sqlite)>,
    inserted: u64,
}

pub(super) fn prepare(directory: &Path) {
    let made = Sqlite::start(&directory.join("db")).and_then(|mut sqlite| {
        sqlite.query(
            "CREATE TABLE t(id INTEGER PRIMARY KEY); CREATE TABLE c(n INTEGER); \
             INSERT INTO c VALUES(0); SELECT 'made';",
        )
    });
    assert_eq!(made.as_deref(), Ok("made"));
}

pub(super) fn read_all(context: &WorkerContext, root: &MountRoot) {
    let path = root.path.join(&context.directory).join("db");
    context.record(Op::ReadRows, || {
        let mut sqlite = Sqlite::start(&path)?;
        let integrity = sqlite.query("PRAGMA integrity_check;")?;
        if integrity != "ok" {
            return Ok(OpResult::Torn(integrity));
        }
        let ids = sqlite.query("SELECT coalesce(group_concat(id, ' '), '') FROM t;")?;
        let rows: Option<Vec<Token>> = ids
            .split_whitespace()
            .map(|id| id.parse().ok().map(Token))
            .collect();
        let counted = sqlite.query("SELECT n FROM c;")?.parse().ok();
        match (rows, counted) {
            (Some(rows), Some(counted)) => Ok(OpResult::Rows(rows, counted)),
            _ => Ok(OpResult::Torn(ids)),
        }
    });
}

impl Rows {
    fn insert(
        &mut self,
        context: &WorkerContext,
        root: &MountRoot,
        row: Token,
    ) -> Result<OpResult, String> {
        let mut sqlite = match self.process.take().filter(|(of, _)| *of == root.generation) {
            Some((_, sqlite)) => sqlite,
            None => {
                let mut sqlite = Sqlite::start(&root.path.join(&context.directory).join("db"))?;
                sqlite.query(&format!("PRAGMA busy_timeout={BUSY_MS};"))?;
                sqlite
            }
        };
        // The last line is printed after the commit has completed.
        let [number, _done] = sqlite.query_lines(&format!(
            "BEGIN IMMEDIATE; INSERT INTO t VALUES({}); UPDATE c SET n = n + 1; SELECT n FROM c; \
             COMMIT; SELECT 'done';",
            row.0
        ))?;
        self.process = Some((root.generation, sqlite));
        number
            .parse()
            .map(OpResult::Number)
            .map_err(|_| format!("unexpected sqlite3 output: {number}"))
    }
}

impl Workload for Rows {
    fn step(&mut self, context: &mut WorkerContext, root: &MountRoot) {
        self.inserted += 1;
        let row = token(context.client.id, WORKLOAD_ID, self.inserted);
        let id = context.history.begin(context.client.id, Op::Insert(row));
        let outcome = self.insert(context, root, row);
        context.record_outcome(id, outcome);
    }
}
