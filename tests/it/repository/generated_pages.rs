//! The manual's generated pages say what the program says.

use std::{env, fs, path::Path};

/// Asserts that the page at `path`, relative to the repository, contains exactly `text`.
/// With `TOLLGATE_WRITE_PAGES=1`, writes the page instead.
#[track_caller]
pub(super) fn assert_current(path: &str, text: &str) {
    let file = Path::new(env!("CARGO_MANIFEST_DIR")).join(path);
    if env::var_os("TOLLGATE_WRITE_PAGES").is_some_and(|value| value == "1") {
        fs::write(file, text).expect(path);
        return;
    }
    let page = fs::read_to_string(file).unwrap_or_default();
    let same_lines = page.lines().zip(text.lines()).take_while(|(a, b)| a == b);
    assert!(
        page == text,
        "{path} is out of date from line {}; regenerate it with \
         `TOLLGATE_WRITE_PAGES=1 cargo test --test it repository::`",
        same_lines.count() + 1
    );
}
