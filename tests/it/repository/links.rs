//! Relative links and anchors in the repository's Markdown files resolve.

use std::{
    collections::BTreeSet,
    fs,
    path::{Path, PathBuf},
};

use pulldown_cmark::{Event, Options, Parser, Tag, TagEnd};

#[test]
fn every_relative_link_resolves() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR"));
    let pages = markdown_files(root);
    assert!(pages.contains(&root.join("docs/internals/decisions/README.md")));
    let mut broken = Vec::new();
    for page in pages {
        for link in broken_links(&page) {
            broken.push(format!("{}: {link}", page.display()));
        }
    }
    assert!(broken.is_empty(), "broken links:\n{}", broken.join("\n"));
}

#[test]
fn missing_files_and_anchors_are_reported() {
    let directory = tempfile::tempdir().unwrap();
    let headings = "# `GET /v1/a_b`, again\n# Same\n# Same\n```sh\n# comment\n```\n";
    fs::write(directory.path().join("b.md"), headings).unwrap();
    let page = directory.path().join("a.md");
    let links = "# Top\n\
        [ok](#top) [ok](b.md#get-v1a_b-again) [ok](b.md#same-1) [ok](https://example.com/#x)\n\
        `[code](none.md)` [bad](#bottom) [bad](b.md#comment) ![bad](c.png) [bad][ref]\n\n\
        [ref]: c.md\n";
    fs::write(&page, links).unwrap();
    let expected = ["#bottom", "b.md#comment", "c.png", "c.md"];
    assert_eq!(broken_links(&page), expected);
}

/// Skips hidden directories, build output and vendored dependencies.
fn markdown_files(directory: &Path) -> Vec<PathBuf> {
    let mut pages = Vec::new();
    for entry in fs::read_dir(directory).unwrap().map(Result::unwrap) {
        let name = entry.file_name().to_string_lossy().into_owned();
        if name.starts_with('.') || name == "target" || name == "vendor" {
            continue;
        }
        if entry.file_type().unwrap().is_dir() {
            pages.extend(markdown_files(&entry.path()));
        } else if name.ends_with(".md") {
            pages.push(entry.path());
        }
    }
    pages
}

fn broken_links(page: &Path) -> Vec<String> {
    let markdown = fs::read_to_string(page).unwrap();
    let mut broken = Vec::new();
    for event in Parser::new_ext(&markdown, Options::ENABLE_TABLES) {
        if let Event::Start(Tag::Link { dest_url, .. } | Tag::Image { dest_url, .. }) = event
            && !dest_url.contains(':')
            && !resolves(page, &dest_url)
        {
            broken.push(dest_url.into_string());
        }
    }
    broken
}

fn resolves(page: &Path, link: &str) -> bool {
    let (file, anchor) = link.split_once('#').unwrap_or((link, ""));
    let target = match file {
        "" => page.to_owned(),
        file => page.parent().unwrap().join(file),
    };
    if anchor.is_empty() {
        return target.exists();
    }
    fs::read_to_string(target).is_ok_and(|markdown| anchors(&markdown).contains(anchor))
}

/// The anchors that GitHub generates for a page's headings.
fn anchors(markdown: &str) -> BTreeSet<String> {
    let mut anchors = BTreeSet::new();
    let mut heading = String::new();
    for event in Parser::new_ext(markdown, Options::ENABLE_TABLES) {
        if let Event::Start(Tag::Heading { .. }) = event {
            heading.clear();
        } else if let Event::Text(text) | Event::Code(text) = &event {
            heading.push_str(text);
        } else if let Event::End(TagEnd::Heading(_)) = event {
            let mut slug = heading.to_lowercase().replace(' ', "-");
            slug.retain(|c| c.is_alphanumeric() || c == '-' || c == '_');
            let mut anchor = slug.clone();
            let mut repeats = 0;
            while !anchors.insert(anchor) {
                repeats += 1;
                anchor = format!("{slug}-{repeats}");
            }
        }
    }
    anchors
}
