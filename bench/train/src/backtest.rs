//! Runs `tollgate backtest` on a gzipped log in the combined format and on one of JSON lines.

use std::{fs, io::Write as _, path::Path};

use anyhow::{Result, ensure};
use flate2::{Compression, write::GzEncoder};
use serde_json::json;
use tokio::process::Command;

use crate::{cluster::POLICIES, traffic::Traffic};

const LINES: u64 = 120_000;
const LINES_PER_SECOND: u64 = 50;

pub(crate) async fn run(binary: &Path) -> Result<()> {
    let folder = tempfile::tempdir()?;
    let traffic = Traffic::default();
    let mut combined = GzEncoder::new(Vec::new(), Compression::fast());
    let mut json_lines = Vec::new();
    for line in 0..LINES {
        let visit = traffic.next_visit();
        // Servers log a request when it ends, so lines are a little out of order.
        let second = line / LINES_PER_SECOND + visit.dice % 3;
        let time = format!("09:{:02}:{:02}", second / 60, second % 60);
        let request = format!("{} {} HTTP/2.0", visit.method(), visit.target());
        let address = visit.address();
        writeln!(
            combined,
            r#"{address} - - [12/Aug/2025:{time} +0200] "{request}" 200 {} "https://news.example/" "Mozilla/5.0 (Macintosh)""#,
            visit.dice % 9000
        )?;
        if line % 4 == 0 {
            let time = format!("2025-08-12T{time}Z");
            let fields =
                json!({"time": time, "remote_addr": address, "request": request, "status": 200});
            writeln!(json_lines, "{fields}")?;
        }
    }
    fs::write(folder.path().join("policies.toml"), POLICIES)?;
    for (name, content) in [
        ("access.log.gz", combined.finish()?),
        ("access.jsonl", json_lines),
    ] {
        fs::write(folder.path().join(name), content)?;
        let output = Command::new(binary)
            .args([
                "backtest",
                "--policies=policies.toml",
                "--policy=site",
                "--log",
                name,
            ])
            .current_dir(folder.path())
            .output()
            .await?;
        let errors = String::from_utf8_lossy(&output.stderr);
        ensure!(
            output.status.success(),
            "the backtest of {name} failed: {errors}"
        );
    }
    Ok(())
}
