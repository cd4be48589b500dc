//! Profiles of the test process, read back.

use super::*;
use flate2::read::GzDecoder;
use ikada_config::Network;
use prost::Message;
use std::io::Read;

#[cfg(feature = "jemalloc")]
#[global_allocator]
static ALLOCATOR: tikv_jemallocator::Jemalloc = tikv_jemallocator::Jemalloc;

fn profiler(peers: &[&str], heap: bool) -> Profiler {
    let peers = peers.iter().map(|p| Network::parse(p).unwrap()).collect();
    Profiler::new(Some(DebugEndpoints { heap, peers }))
}

async fn get(profiler: &Profiler, path: &str, query: &str) -> (StatusCode, Vec<u8>) {
    let answer = profiler
        .answer(path, query, Some([127, 0, 0, 1].into()), Vec::new)
        .await;
    (answer.status(), answer.into_body().to_vec())
}

fn read(bytes: &[u8]) -> profile::Profile {
    let mut raw = Vec::new();
    GzDecoder::new(bytes).read_to_end(&mut raw).unwrap();
    profile::Profile::decode(&*raw).unwrap()
}

/// Profiles share the process's timer and allocator.
static ALONE: tokio::sync::Mutex<()> = tokio::sync::Mutex::const_new(());

#[tokio::test]
async fn only_local_and_listed_peers_are_allowed() {
    let status = async |d: &Profiler, peer: &str| {
        d.answer("/", "", Some(peer.parse().unwrap()), Vec::new)
            .await
            .status()
    };
    assert_eq!(
        status(&Profiler::new(None), "127.0.0.1").await,
        StatusCode::NOT_FOUND
    );
    let own = profiler(&[], false);
    assert_eq!(
        (status(&own, "127.0.0.1").await, status(&own, "::1").await),
        (StatusCode::OK, StatusCode::OK)
    );
    assert_eq!(status(&own, "10.0.0.1").await, StatusCode::FORBIDDEN);
    assert_eq!(
        own.answer("/", "", None, Vec::new).await.status(),
        StatusCode::FORBIDDEN
    );
    let wide = profiler(&["10.0.0.0/8"], false);
    assert_eq!(
        (
            status(&wide, "10.0.0.1").await,
            status(&wide, "127.0.0.1").await
        ),
        (StatusCode::OK, StatusCode::OK)
    );
    assert_eq!(status(&wide, "11.0.0.1").await, StatusCode::FORBIDDEN);
}

#[tokio::test]
async fn invalid_and_concurrent_requests_are_rejected() {
    let _alone = ALONE.lock().await;
    let d = profiler(&[], false);
    for query in [
        "seconds=0",
        "seconds=301",
        "seconds=x",
        "seconds=1.5",
        "seconds=-1",
    ] {
        assert_eq!(
            get(&d, "/profile", query).await.0,
            StatusCode::BAD_REQUEST,
            "{query}"
        );
    }
    assert_eq!(
        get(&d, "/goroutine", "debug=3").await.0,
        StatusCode::BAD_REQUEST
    );
    assert_eq!(get(&d, "/trace", "").await.0, StatusCode::NOT_FOUND);
    let (status, text) = get(&d, "/heap", "").await;
    let expected = if cfg!(feature = "jemalloc") {
        StatusCode::CONFLICT
    } else {
        StatusCode::NOT_IMPLEMENTED
    };
    assert_eq!(status, expected, "{}", String::from_utf8_lossy(&text));
    // One at a time; a client that goes away makes room.
    let mut first = Box::pin(get(&d, "/profile", "seconds=300"));
    while d.recording.available_permits() > 0 {
        assert!(
            tokio::time::timeout(Duration::from_millis(10), &mut first)
                .await
                .is_err()
        );
    }
    assert_eq!(
        get(&d, "/profile", "seconds=1").await.0,
        StatusCode::CONFLICT
    );
    drop(first);
    assert_eq!(d.recording.available_permits(), 1);
}

#[test]
fn a_sample_without_a_stack_is_shown_as_unknown() {
    let mut builder = super::profile::Builder::new(&[("samples", "count")]);
    builder.sample(&[], vec![1], &[]);
    let p = read(&builder.finish().unwrap());
    assert_eq!(
        (
            p.sample[0].location_id.len(),
            &*p.string_table[usize::try_from(p.function[0].name).unwrap()]
        ),
        (1, "[unknown]")
    );
}

#[inline(never)]
fn burn_the_processor(stop: &std::sync::atomic::AtomicBool) -> u64 {
    let mut n = 1u64;
    while !stop.load(std::sync::atomic::Ordering::Relaxed) {
        for _ in 0..10_000 {
            n = std::hint::black_box(n.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1));
        }
    }
    n
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn time_that_is_used_is_sampled() {
    let _alone = ALONE.lock().await;
    let stop = Arc::new(std::sync::atomic::AtomicBool::new(false));
    let burning = std::thread::spawn({
        let stop = stop.clone();
        move || burn_the_processor(&stop)
    });
    let (status, bytes) = get(&profiler(&[], false), "/profile", "seconds=2").await;
    stop.store(true, std::sync::atomic::Ordering::Relaxed);
    burning.join().unwrap();
    assert_eq!(
        status,
        StatusCode::OK,
        "{}",
        String::from_utf8_lossy(&bytes)
    );
    let p = read(&bytes);
    let text = |i: i64| p.string_table[usize::try_from(i).unwrap()].as_str();
    assert_eq!(
        p.sample_type
            .iter()
            .map(|t| (text(t.r#type), text(t.unit)))
            .collect::<Vec<_>>(),
        [("samples", "count"), ("cpu", "nanoseconds")]
    );
    assert!(
        !p.sample.is_empty()
            && p.sample.iter().all(|s| s.value.len() == 2
                && s.value[0] > 0
                && s.value[1] == s.value[0] * p.period)
    );
    // The functions of a build without frame pointers are not found, so which ones are is not
    // looked at here.
    assert!(
        p.function.iter().all(|f| !text(f.name).is_empty())
            && p.sample.iter().all(|s| !s.location_id.is_empty()),
        "{:?}",
        p.string_table
    );
}

#[cfg(feature = "jemalloc")]
#[tokio::test]
async fn memory_is_found_where_it_is() {
    let _alone = ALONE.lock().await;
    let d = profiler(&[], false);
    let kept = async {
        tokio::time::sleep(Duration::from_millis(300)).await;
        std::hint::black_box(vec![1u8; 64 << 20])
    };
    let (kept, (status, bytes)) = tokio::join!(kept, get(&d, "/heap", "seconds=1"));
    assert_eq!(
        status,
        StatusCode::OK,
        "{}",
        String::from_utf8_lossy(&bytes)
    );
    let p = read(&bytes);
    let text = |i: i64| p.string_table[usize::try_from(i).unwrap()].as_str();
    assert_eq!(
        p.sample_type
            .iter()
            .map(|t| (text(t.r#type), text(t.unit)))
            .collect::<Vec<_>>(),
        [("inuse_objects", "count"), ("inuse_space", "bytes")]
    );
    let space: i64 = p.sample.iter().map(|s| s.value[1]).sum();
    assert!(space >= kept.len() as i64, "{space}");
    assert!(
        p.function
            .iter()
            .any(|f| text(f.name).contains("memory_is_found_where_it_is")),
        "{:?}",
        p.string_table
    );
}
