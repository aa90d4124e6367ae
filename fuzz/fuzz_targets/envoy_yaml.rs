//! The Envoy YAML loader returns a usable configuration, or an error that points into its file.
#![no_main]

use tollgate_envoy::{Config, Entry};

libfuzzer_sys::fuzz_target!(|input: &[u8]| {
    let text = String::from_utf8_lossy(input);
    // A form feed separates files.
    let files: Vec<_> = text.splitn(3, '\x0c').collect();
    match Config::parse(&files, input.len().is_multiple_of(2)) {
        Ok(config) => {
            let entries = [Entry::new("path", "/api/a/b"), Entry::new("user", "")];
            for domain in config.domains() {
                assert!(config.domain(domain.name().as_bytes()).is_some());
                for depth in 0..=entries.len() {
                    if let Ok(found) = domain.find(&entries[..depth]) {
                        assert!(std::ptr::eq(found.rule, &domain.rules()[found.index]));
                    }
                }
            }
        }
        Err(error) => assert!(
            files[error.file].get(error.span.clone()).is_some(),
            "{error:?}"
        ),
    }
});
