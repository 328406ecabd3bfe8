//! Looks for damage in a copy of the database. SQLite's backup API copies pages without looking at them.

use std::path::Path;

use rusqlite::ErrorCode::{TooBig, Unknown};
use rusqlite::{Connection, OptionalExtension};

use super::Result;

/// Opens a copy of the database, unless it is damaged.
pub(super) fn open_checked(file: &Path) -> Result<Connection> {
    let copy = Connection::open(file)?;
    let finding = match quick_check(&copy, None) {
        Err(error) if is_of_expression(&error) => check_each_table(&copy)?,
        finding => finding?,
    };
    match finding {
        Some(text) => Err(format!("the database is damaged: {}", text.replace('\n', " ")).into()),
        None => Ok(copy),
    }
}

/// The first finding in one table, or in all. The full check would look each row up in each index, which takes many
/// times as long as the copy.
fn quick_check(db: &Connection, table: Option<&str>) -> rusqlite::Result<Option<String>> {
    // A full-text index may lag behind its content on purpose.
    let sql = "SELECT * FROM pragma_quick_check(?)
        WHERE quick_check != 'ok' AND quick_check NOT LIKE '%inverted index for FTS%'";
    db.query_row(sql, [table], |row| row.get(0)).optional()
}

/// The check computes generated columns, which can fail for a sound row, as `json_extract` does for an empty string.
/// Damage and I/O errors have codes of their own.
fn is_of_expression(error: &rusqlite::Error) -> bool {
    matches!(error.sqlite_error_code(), Some(Unknown | TooBig))
}

/// Goes on after a failed expression. The check has seen all pages by then, but not all rows.
fn check_each_table(db: &Connection) -> rusqlite::Result<Option<String>> {
    // A virtual table has no page, and keeps its rows in ordinary tables.
    let mut tables = db.prepare("SELECT name FROM sqlite_schema WHERE type = 'table' AND rootpage != 0")?;
    for table in tables.query_map([], |row| row.get::<_, String>(0))? {
        let table = table?;
        match quick_check(db, Some(&table)) {
            Err(error) if is_of_expression(&error) => read_stored_columns(db, &table)?,
            Ok(None) => {}
            found => return found,
        }
    }
    Ok(None)
}

/// Decodes every row of a table. A column that is hidden as 2 is computed.
fn read_stored_columns(db: &Connection, table: &str) -> rusqlite::Result<()> {
    let build = r#"SELECT format('SELECT %s FROM "%w" NOT INDEXED', group_concat(format('count("%w")', name)), ?1)
        FROM pragma_table_xinfo(?1) WHERE hidden != 2"#;
    let read: String = db.query_row(build, [table], |row| row.get(0))?;
    db.query_row(&read, [], |_| Ok(()))
}
