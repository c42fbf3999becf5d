//! Tests the parts of the manual that need axum or SQLite, and therefore cannot be doctests of redlatch.
//!
//! As a reader would, the tests replace each statement's literal key with the next parameter, and bind by position. SQLite
//! numbers `$1` and `$2` in the order in which they first appear, not by their digits.

use rusqlite::{Connection, params};

const CORRECTNESS: &str = include_str!("../../../docs/correctness.md");
const RECIPES: &str = include_str!("../../../docs/recipes.md");

/// As large as real tokens.
const TOKEN: i64 = 1_800_000_000_000_000;

const CREATE_FENCES: &str = "CREATE TABLE fences (key TEXT PRIMARY KEY, token BIGINT NOT NULL);";

#[test]
fn web_handler_recipe_is_code_of_web_service() {
    let recipe = code_block(RECIPES, "rust,ignore");
    assert!(recipe.contains("async fn update_report") && recipe.contains("fn save"));
    assert!(include_str!("../src/bin/web_service.rs").contains(recipe));
}

#[test]
fn fenced_update_refuses_only_lower_token() {
    let db = database();
    db.execute("INSERT INTO reports (id, token, body) VALUES ('q3', 0, '')", []).unwrap();
    assert_report_is_fenced(&db, fenced_statements()[0]);
}

#[test]
fn fenced_upsert_refuses_only_lower_token() {
    assert_report_is_fenced(&database(), fenced_statements()[1]);
}

#[test]
fn fence_row_refuses_only_lower_token() {
    let db = database();
    let statement = fenced_statements()[2].replace("'reports'", "$2");
    let write = |token: i64| db.execute(&statement, params![token, "report:7"]).unwrap();
    assert_eq!([TOKEN, TOKEN, TOKEN + 1, TOKEN].map(write), [1, 1, 1, 0]);
    assert!(statement.contains(CREATE_FENCES), "the page does not define the tested table");
}

#[test]
fn payment_left_in_paying_is_finished_only_by_latest_holder() {
    for result in ["paid", "declined"] {
        let db = database();
        assert!(set_order_state(&db, "paying", TOKEN));
        assert!(set_order_state(&db, "paying", TOKEN + 1), "the next holder cannot take over");
        for state in ["paying", "paid", "declined"] {
            assert!(!set_order_state(&db, state, TOKEN), "a former holder has set {state}");
        }
        assert!(set_order_state(&db, result, TOKEN + 1));
        let stored = db.query_row("SELECT state FROM orders", [], |row| row.get(0));
        assert_eq!(stored, Ok(result.to_owned()));
    }
}

#[test]
fn payment_with_recorded_result_is_not_changed_or_started_again() {
    for (result, other) in [("paid", "declined"), ("declined", "paid")] {
        let db = database();
        assert!(set_order_state(&db, "paying", TOKEN));
        assert!(set_order_state(&db, result, TOKEN));
        assert!(!set_order_state(&db, other, TOKEN));
        assert!(!set_order_state(&db, "paying", TOKEN + 1));
    }
}

/// Executes the statement of the payment recipe that sets `state`. Returns whether it updated the order.
fn set_order_state(db: &Connection, state: &str, token: i64) -> bool {
    let assignment = format!("SET state = '{state}'");
    let statement = code_block(RECIPES, "sql").split(";\n").find(|sql| sql.contains(&assignment));
    let statement = statement.expect("a statement sets this state").replace("id = 42", "id = $2");
    db.execute(&statement, params![token, 42]).unwrap() == 1
}

fn assert_report_is_fenced(db: &Connection, statement: &str) {
    let statement = statement.replace("'q3'", "$3");
    let write =
        |token: i64, body: &str| db.execute(&statement, params![token, body, "q3"]).unwrap();
    assert_eq!(write(TOKEN, "first"), 1);
    assert_eq!(write(TOKEN, "first, again"), 1);
    assert_eq!(write(TOKEN + 1, "second"), 1);
    assert_eq!(write(TOKEN, "stale"), 0, "a former holder has written");
    let stored = db.query_row("SELECT token, body FROM reports", [], |row| row.try_into());
    assert_eq!(stored, Ok((TOKEN + 1, "second".to_owned())));
}

fn fenced_statements() -> [&'static str; 3] {
    let statements: Vec<_> = code_block(CORRECTNESS, "sql").split("\n\n").collect();
    statements.try_into().expect("each statement on the page has a test")
}

fn database() -> Connection {
    let db = Connection::open_in_memory().unwrap();
    let tables = "CREATE TABLE reports (id TEXT PRIMARY KEY, token BIGINT NOT NULL, body TEXT);
        CREATE TABLE orders (id INT PRIMARY KEY, state TEXT, fencing_token BIGINT NOT NULL);
        INSERT INTO orders VALUES (42, 'open', 0);";
    db.execute_batch(tables).unwrap();
    db.execute_batch(CREATE_FENCES).unwrap();
    db
}

/// Returns the page's only code block in `language`.
fn code_block<'a>(page: &'a str, language: &str) -> &'a str {
    let blocks = page.split("```").skip(1).step_by(2);
    let mut blocks = blocks.filter_map(|block| block.strip_prefix(language)?.strip_prefix('\n'));
    let block = blocks.next().expect("the page has such a block");
    assert_eq!(blocks.next(), None, "a second block has no test");
    block
}
