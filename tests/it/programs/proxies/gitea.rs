//! The guide's bans on a real Gitea, behind nginx and Caddy with a node and a `tollgate follow` each.

use std::{
    fs::{self, File},
    net::SocketAddr,
    path::Path,
    process::{Command, Stdio},
};

use super::{
    DEADLINE, address_of,
    client::Client,
    process::{Proxy, Timeouts, reserve_port},
    public_site::{follow, trust_only_proxies, with_log},
    recipe::Recipe,
};
use crate::{
    abuse::public_site::example,
    abuse::statuses::used,
    harness::{Dev, DevOptions, PATIENT, Process, host::succeeded, now, until},
    programs::program,
};

const PASSWORD: &str = "correct-horse";
/// `ann:correct-horse` and `ann:wrong`.
const RIGHT: &str = "Authorization: Basic YW5uOmNvcnJlY3QtaG9yc2U=";
const WRONG: &str = "Authorization: Basic YW5uOndyb25n";

#[test]
#[ignore = "needs gitea, nginx and caddy"]
#[expect(clippy::print_stdout, reason = "shows the delay of the ban")]
fn wrong_passwords_through_two_proxies_lead_to_one_ban() {
    let mut dev = Dev::start(&DevOptions {
        nodes: 2,
        policies: &example("policies.toml").replace("limit = 20", "limit = 3"),
        more: &PATIENT,
    });
    trust_only_proxies(&mut dev);
    let port = reserve_port();
    let service = port.local_addr().unwrap().as_socket().unwrap();
    let _gitea = start_gitea(&dev.folder, service);
    let sites = [(0, Recipe::Nginx), (1, Recipe::Caddy)].map(|(node, recipe)| {
        let proxy = Proxy::start(
            with_log(recipe),
            address_of(&dev, node),
            service,
            Timeouts::Long,
        );
        let (follower, tail) = follow(recipe, &proxy, &dev, node);
        (proxy, follower, tail)
    });
    let [nginx, caddy] = sites.each_ref().map(|(proxy, ..)| proxy);
    for (turn, proxy) in [nginx, caddy].into_iter().cycle().take(12).enumerate() {
        assert_eq!(log_in(proxy, 4, PASSWORD), 303);
        clone(proxy, &dev.folder.join(turn.to_string()));
    }
    // logrotate's `copytruncate`.
    File::create(nginx.path("tollgate.log")).unwrap();
    nginx
        .client(3)
        .expect(401, "GET /api/v1/user", &["Authorization: Bearer guess"]);
    for proxy in [nginx, caddy] {
        assert_eq!(log_in(proxy, 2, "wrong"), 200);
        proxy.client(2).expect(401, "GET /api/v1/user", &[WRONG]);
    }
    until("four guesses count", DEADLINE, || {
        let counts = ["passwords", "basic-auth"].map(|limit| used(&dev, limit, "127.0.0.2"));
        (counts == [2, 2]).then_some(())
    });
    assert_eq!(log_in(nginx, 2, "wrong"), 200);
    let last_guess = now();
    sites[0].1.until_printed("127.0.0.2 is banned");
    println!("banned after {:?}", now() - last_guess);
    for proxy in [nginx, caddy] {
        assert_eq!(log_in(proxy, 2, PASSWORD), 429);
        proxy.client(2).expect(429, "GET /api/v1/user", &[RIGHT]);
        proxy.client(4).expect(200, "GET /api/v1/user", &[RIGHT]);
    }
    for limit in ["passwords", "basic-auth", "scanners"] {
        assert_eq!(
            ["127.0.0.3", "127.0.0.4"].map(|ip| used(&dev, limit, ip)),
            [0, 0]
        );
    }
}

fn clone(proxy: &Proxy, folder: &Path) {
    let url = format!(
        "http://ann:{PASSWORD}@{}/ann/login-service.git",
        proxy.address
    );
    let mut git = Command::new("git");
    // Git cannot choose its source address.
    git.args(["-c", "http.extraHeader=X-Forwarded-For: 127.0.0.4"]);
    git.args(["clone", "-q", &url]).arg(folder);
    succeeded(&git.env("no_proxy", "*").output().unwrap());
}

fn log_in(proxy: &Proxy, host: u8, password: &str) -> u16 {
    let form = format!("user_name=ann&password={password}");
    let response = proxy.client(host).send(
        "POST /user/login",
        &["Content-Type: application/x-www-form-urlencoded"],
        &form,
    );
    response.unwrap().status
}

/// It has the user `ann`, with one private repository.
fn start_gitea(folder: &Path, address: SocketAddr) -> Process {
    let settings = format!(
        "I_AM_BEING_UNSAFE_RUNNING_AS_ROOT = true\n\
         [server]\nHTTP_ADDR = 127.0.0.1\nHTTP_PORT = {}\nDISABLE_SSH = true\nOFFLINE_MODE = true\n\
         [database]\nDB_TYPE = sqlite3\n[security]\nINSTALL_LOCK = true\n[cron.update_checker]\nENABLED = false\n",
        address.port()
    );
    fs::write(folder.join("app.ini"), settings).unwrap();
    let gitea = |arguments: &str| {
        let mut command = Command::new(program("gitea"));
        command
            .env("HOME", folder)
            .arg("--work-path")
            .arg(folder)
            .arg("--config")
            .arg(folder.join("app.ini"));
        command.args(arguments.split(' '));
        command
    };
    let add_user = format!(
        "admin user create --username ann --password {PASSWORD} --email ann@example.org --must-change-password=false"
    );
    for arguments in ["migrate", &add_user] {
        succeeded(&gitea(arguments).output().unwrap());
    }
    let process = Process::spawn(gitea("web").stdout(Stdio::null()));
    let repository = r#"{"name": "login-service", "private": true, "auto_init": true}"#;
    let created = until("Gitea responds", DEADLINE, || {
        Client::new(1, address)
            .send(
                "POST /api/v1/user/repos",
                &[RIGHT, "Content-Type: application/json"],
                repository,
            )
            .ok()
    });
    assert_eq!(created.status, 201, "{created:?}");
    process
}
