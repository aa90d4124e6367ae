//! Seeded traffic of a shop and an API, and of clients that abuse them.

/// In a template, `$T` is the time of day, and `$M`, `$P`, `$S` and `$A` are the method, path, status and user agent.
pub(super) const COMBINED: &str =
    r#"$IP - - [03/Mar/2026:$T +0000] "$M $P HTTP/1.1" $S 12 "-" "$A""#;
pub(super) const SCRAPER: &str = "203.0.113.1";
pub(super) const GUESSER: &str = "203.0.113.2";

/// The requests of one day.
#[derive(Default)]
pub(super) struct Traffic {
    random: u64,
    /// Each request's second, client, and method, path and status.
    requests: Vec<(u64, String, String)>,
}

impl Traffic {
    /// Visitors view a few pages. One in twenty loads 48 images, and one in five logs in and buys.
    pub(super) fn shop(seed: u64, clients: u64) -> Self {
        let mut day = Self {
            random: seed,
            ..Self::default()
        };
        for client in (0..clients).map(address) {
            let start = day.below(80_000);
            let pages = day.skewed(40);
            let duration = pages * (3 + day.below(30));
            day.add(&client, start, duration, pages, "GET /products/# 200");
            let images = if day.below(20) == 0 { 48 } else { 2 };
            day.add(&client, start, 2, images, "GET /images/#.JPG?v=1 200");
            if day.below(5) == 0 {
                let attempts = day.skewed(6);
                day.add(&client, start, 60, attempts, "POST /login 302");
                day.add(&client, start + 60, duration, pages, "POST /cart 200");
            }
        }
        day
    }

    /// Programs fetch a token, and then read and write in a burst, some far faster than a person.
    pub(super) fn api(seed: u64, clients: u64) -> Self {
        let mut day = Self {
            random: seed,
            ..Self::default()
        };
        for client in (0..clients).map(address) {
            let start = day.below(80_000);
            let calls = 3 * day.skewed(30);
            day.add(&client, start, 1, 1, "POST /oauth/token 200");
            day.add(&client, start, 30, calls, "GET /v1/orders/#.json 200");
            day.add(&client, start, 30, calls / 3, "PUT /v1/orders/# 200");
        }
        day
    }

    /// Adds a scraper that fetches a page a second, and a guesser that tries a password every ten seconds.
    pub(super) fn abused(mut self) -> Self {
        self.add(SCRAPER, 36_000, 900, 900, "GET /products/# 200");
        self.add(GUESSER, 36_000, 900, 90, "POST /login 401");
        self
    }

    /// Adds clients that each send `count` requests within a minute. `#` in `pattern` becomes two bytes of the address.
    pub(super) fn with(mut self, pattern: &str, clients: u64, count: u64, request: &str) -> Self {
        for index in 0..clients {
            let client = pattern.replace('#', &format!("{}.{}", 240 + index % 15, index / 15));
            self.add(&client, index * 1440 / clients * 60, 50, count, request);
        }
        self
    }

    /// Spreads `count` requests over `duration` seconds. `#` in the request becomes its number.
    pub(super) fn add(
        &mut self,
        client: &str,
        start: u64,
        duration: u64,
        count: u64,
        request: &str,
    ) {
        for number in 0..count {
            let request = request.replace('#', &number.to_string());
            self.requests.push((
                start + number * duration / count,
                client.to_owned(),
                request,
            ));
        }
    }

    /// Repeats the last line of `template` for each request.
    pub(super) fn log(&self, template: &str) -> String {
        let (header, line) = template.split_at(template.rfind('\n').map_or(0, |at| at + 1));
        let mut log = header.to_owned();
        for (second, client, request) in &self.requests {
            let time = format!(
                "{:02}:{:02}:{:02}",
                second / 3600,
                second / 60 % 60,
                second % 60
            );
            let mut line = line.replace("$IP", client).replace("$T", &time);
            for (name, value) in ["$M", "$P", "$S", "$A"]
                .into_iter()
                .zip(request.splitn(4, ' ').chain(["-"]))
            {
                line = line.replace(name, value);
            }
            log += &(line + "\n");
        }
        log
    }

    fn below(&mut self, bound: u64) -> u64 {
        self.random = self
            .random
            .wrapping_mul(6_364_136_223_846_793_005)
            .wrapping_add(1);
        (self.random >> 33) % bound
    }

    /// A number from 1 to `most`, with a heavy tail.
    fn skewed(&mut self, most: u64) -> u64 {
        1000 / (1000 / most + self.below(1000 - 1000 / most))
    }
}

fn address(number: u64) -> String {
    format!("10.0.{}.{}", number / 250, number % 250 + 1)
}
