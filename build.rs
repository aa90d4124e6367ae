//! Links `src/static_lookups.c` into the program on Linux with glibc.

use std::{env, error::Error};

const SOURCE: &str = "src/static_lookups.c";

#[expect(
    clippy::disallowed_methods,
    reason = "Cargo describes the target in variables"
)]
fn main() -> Result<(), Box<dyn Error>> {
    println!("cargo::rerun-if-changed={SOURCE}");
    if env::var("CARGO_CFG_TARGET_OS")? != "linux" || env::var("CARGO_CFG_TARGET_ENV")? != "gnu" {
        return Ok(());
    }
    // No code refers to the constructor, so the linker would drop it from an archive.
    for object in cc::Build::new().file(SOURCE).try_compile_intermediates()? {
        println!("cargo::rustc-link-arg-bins={}", object.display());
    }
    Ok(())
}
