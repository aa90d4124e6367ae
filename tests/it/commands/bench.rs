//! `tollgate bench` without `--verdict`.

use serde_json::Value;

use crate::harness::{Dev, DevOptions, tollgate};

#[test]
fn a_rate_paces_checks_over_http_and_quic() {
    let dev = Dev::start(&DevOptions {
        nodes: 1,
        policies: "limit = [{ name = 'a', key = ['ip'], limit = 20, window = '1h' }]",
        more: &[],
    });
    let node = &dev.nodes[0];
    let quic = format!(
        "--quic {} --authority authority.pem --certificate client.pem --key client.key",
        node.quic
    );
    for protocol in ["", &quic] {
        let arguments = format!(
            "bench --json --seconds 1 --rate 10 --connections 2 --to {} {protocol}",
            node.http
        );
        let mut bench = tollgate();
        bench.args(arguments.split_whitespace());
        let output = bench.current_dir(&dev.folder).output().unwrap();
        let report: Value =
            serde_json::from_slice(&output.stdout).unwrap_or_else(|_| panic!("{output:?}"));
        let answered = report["answered"].as_u64().unwrap();
        assert!((1..=10).contains(&answered), "{protocol}: {answered}");
    }
}
