//! The load shedder in virtual time, in front of a pool of workers with an unbounded queue.

use std::{
    ops::Range,
    pin::Pin,
    sync::Arc,
    task::{Context, Poll},
    time::Duration,
};

use bytes::Bytes;
use http::{Request, Response, StatusCode};
use rand::{Rng as _, SeedableRng as _, rngs::StdRng};
use tokio::{sync::Semaphore, time};
use tollgate_ratelimit::tower::{Priority, ShedConfig, ShedConfigError, ShedLayer};
use tower_layer::Layer as _;
use tower_service::Service;

/// The capacity is 100 requests per second.
const WORKERS: u16 = 20;
const WORK: Duration = Duration::from_millis(200);
const CLASSES: [Priority; 4] = [
    Priority::Low,
    Priority::Normal,
    Priority::High,
    Priority::Critical,
];

#[derive(Clone)]
struct Pool(Arc<Semaphore>);

impl Pool {
    fn new(workers: u16) -> Self {
        Self(Arc::new(Semaphore::new(workers.into())))
    }
}

impl Service<Request<()>> for Pool {
    type Response = Response<Bytes>;
    type Error = !;
    type Future = Pin<Box<dyn Future<Output = Result<Response<Bytes>, !>> + Send>>;

    fn poll_ready(&mut self, _context: &mut Context<'_>) -> Poll<Result<(), !>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, _request: Request<()>) -> Self::Future {
        let workers = Arc::clone(&self.0);
        Box::pin(async move {
            let _worker = workers.acquire().await.unwrap();
            time::sleep(WORK).await;
            Ok(Response::default())
        })
    }
}

fn shedder(change: impl FnOnce(&mut ShedConfig)) -> Result<ShedLayer, ShedConfigError> {
    let mut config = ShedConfig::new(WORKERS.into());
    change(&mut config);
    ShedLayer::new(config, |request| *request.extensions.get().unwrap())
}

fn request(priority: Priority) -> Request<()> {
    Request::builder().extension(priority).body(()).unwrap()
}

/// The requests of one second by class, and the level at its end.
#[derive(Debug, Default)]
struct Second {
    served: [u32; 4],
    shed: [u32; 4],
    level: f64,
}

/// Sends random arrivals. Each phase has its seconds, and the requests per second of each class.
async fn run(layer: &ShedLayer, pool: Pool, phases: &[(usize, [u32; 4])]) -> Vec<Second> {
    let mut service = layer.layer(pool);
    let mut random = StdRng::seed_from_u64(1);
    let (mut seconds, mut calls) = (Vec::<Second>::new(), Vec::new());
    for rates in phases
        .iter()
        .flat_map(|&(length, rates)| vec![rates; length])
    {
        for _ in 0..100 {
            for (class, rate) in rates.into_iter().enumerate() {
                for _ in (0..10).filter(|_| random.next_u32() % 1000 < rate) {
                    let response = service.call(request(CLASSES[class]));
                    let status = tokio::spawn(async { response.await.unwrap().status() });
                    calls.push((seconds.len(), class, status));
                }
            }
            time::sleep(Duration::from_millis(10)).await;
        }
        let level = layer.statistics().level;
        seconds.push(Second {
            level,
            ..Second::default()
        });
    }
    for (second, class, status) in calls {
        match status.await.unwrap().as_u16() {
            200 => seconds[second].served[class] += 1,
            503 => seconds[second].shed[class] += 1,
            other => panic!("status {other}"),
        }
    }
    seconds
}

#[track_caller]
fn assert_levels(seconds: &[Second], expected: Range<f64>) {
    let levels: Vec<_> = seconds.iter().map(|it| it.level).collect();
    assert!(
        levels.iter().all(|it| expected.contains(it)),
        "{levels:.2?}"
    );
}

#[tokio::test(start_paused = true)]
async fn twice_the_capacity_is_shed_in_order_and_the_service_recovers() {
    let layer = shedder(|_| ()).unwrap();
    let phases = [(20, [12; 4]), (240, [50; 4]), (120, [12; 4])];
    let seconds = run(&layer, Pool::new(WORKERS), &phases).await;

    assert!(seconds.iter().all(|it| it.shed[3] == 0));
    // A class is shed only while the one below it is shed completely, give or take the second in which they cross.
    for class in 1..3 {
        let both = seconds
            .iter()
            .filter(|it| it.shed[class] > 0 && it.served[class - 1] > 0);
        assert!(both.count() <= 2, "class {class}");
    }
    // Each class takes a third of the ramp, in both directions.
    let first = [0, 1, 2].map(|class| seconds.iter().position(|it| it.shed[class] > 0).unwrap());
    let last = [0, 1, 2].map(|class| seconds.iter().rposition(|it| it.shed[class] > 0).unwrap());
    assert!(
        first[0] > 20 && first[1] > first[0] + 15 && first[2] > first[1] + 15,
        "{first:?}"
    );
    assert!(last[1] > last[2] + 15 && last[0] > last[1] + 15, "{last:?}");
    assert!(
        seconds
            .windows(2)
            .all(|pair| (pair[0].level - pair[1].level).abs() < 0.051)
    );
    // Once the queue has drained, the level holds at 2.4, which admits 80 of 200 requests a second.
    assert_levels(&seconds[160..260], 2.2..2.6);
    for period in seconds[160..260].chunks(10) {
        let served: u32 = period.iter().flat_map(|it| it.served).sum();
        assert!((720..880).contains(&served), "{served}");
    }
    assert!(last[0] < 320, "{last:?}");

    let statistics = layer.statistics();
    assert_eq!((statistics.in_flight, statistics.level), (0, 0.0));
    for (class, priority) in CLASSES.into_iter().enumerate() {
        let shed: u32 = seconds.iter().map(|it| it.shed[class]).sum();
        assert_eq!(statistics.class(priority).shed, u64::from(shed));
    }
}

#[tokio::test(start_paused = true)]
async fn shadow_mode_serves_everything_and_finds_the_level_for_a_flood_of_one_class() {
    let layer = shedder(|config| config.shadow = true).unwrap();
    let seconds = run(&layer, Pool::new(1000), &[(60, [500, 10, 10, 10])]).await;
    assert!(seconds.iter().all(|it| it.shed == [0; 4]));
    assert_levels(&seconds[30..], 0.83..0.97);
    assert!(layer.statistics().class(Priority::Low).shed > 15_000);
}

#[tokio::test(start_paused = true)]
async fn stuck_workers_cause_503_until_their_requests_are_cancelled() {
    let layer = shedder(|config| config.retry_after = Duration::from_millis(2500)).unwrap();
    let mut service = layer.layer(Pool::new(WORKERS));
    let stuck = [(); WORKERS as usize].map(|()| service.call(request(Priority::Low)));
    time::advance(Duration::from_secs(86_400)).await;

    let response = service.call(request(Priority::High)).await.unwrap();
    assert_eq!(response.status(), StatusCode::SERVICE_UNAVAILABLE);
    assert_eq!(response.headers()["retry-after"], "3");
    let problem: serde_json::Value = serde_json::from_slice(response.body()).unwrap();
    assert_eq!(problem["status"], 503);
    assert_eq!(
        service
            .call(request(Priority::Critical))
            .await
            .unwrap()
            .status(),
        StatusCode::OK
    );

    drop(stuck);
    time::advance(Duration::from_secs(62)).await;
    assert_eq!(layer.statistics().level, 0.0);
    assert_eq!(
        service.call(request(Priority::Low)).await.unwrap().status(),
        StatusCode::OK
    );
}

#[test]
fn an_invalid_setting_is_named() {
    for (result, expected) in [
        (shedder(|it| it.workers = 0), ShedConfigError::Workers),
        (
            shedder(|it| it.target_utilisation = 1.0),
            ShedConfigError::TargetUtilisation,
        ),
        (
            shedder(|it| it.target_utilisation = f64::NAN),
            ShedConfigError::TargetUtilisation,
        ),
        (
            shedder(|it| it.ramp = Duration::ZERO),
            ShedConfigError::Ramp,
        ),
        (
            shedder(|it| it.retry_after = Duration::MAX),
            ShedConfigError::RetryAfter,
        ),
    ] {
        assert_eq!(result.unwrap_err(), expected);
    }
}
