//! The throughput of the transport alone: two of them on loopback, with mutual TLS and every check on.
//!
//! * `quic_stream/<MTU>/N` sends appends with N bytes of entries.
//! * `quic_pipeline/N` keeps N appends of one 128-byte command in flight, and each is acknowledged.

mod pair;

use std::time::{Duration, Instant};

use criterion::measurement::WallTime;
use criterion::{
    BenchmarkGroup, Criterion, SamplingMode, Throughput, criterion_group, criterion_main,
};
use pair::Pair;

const SIZES: [usize; 3] = [16 << 10, 64 << 10, 1 << 20];
const WINDOWS: [u64; 3] = [1, 8, 64];
/// Ethernet's, and the loopback interface's.
const MTUS: [u16; 2] = [1452, 65_500];

fn timed(work: impl FnOnce()) -> Duration {
    let start = Instant::now();
    work();
    start.elapsed()
}

fn group(criterion: &mut Criterion, name: String) -> BenchmarkGroup<'_, WallTime> {
    let mut group = criterion.benchmark_group(name);
    group.warm_up_time(Duration::from_millis(300));
    group.measurement_time(Duration::from_secs(1));
    group.sample_size(10).sampling_mode(SamplingMode::Flat);
    group
}

fn quic_stream(criterion: &mut Criterion) {
    for mtu in MTUS {
        let mut group = group(criterion, format!("quic_stream/{mtu}"));
        let pair = Pair::start(mtu);
        for size in SIZES {
            group.throughput(Throughput::Bytes(size as u64));
            group.bench_function(size.to_string(), |bencher| {
                bencher.iter_custom(|frames| timed(|| pair.stream(size, frames)));
            });
        }
        group.finish();
    }
}

fn quic_pipeline(criterion: &mut Criterion) {
    let mut group = group(criterion, "quic_pipeline".to_owned());
    let pair = Pair::start(MTUS[0]);
    group.throughput(Throughput::Elements(1));
    for window in WINDOWS {
        group.bench_function(window.to_string(), |bencher| {
            bencher.iter_custom(|count| timed(|| pair.pipeline(window, count)));
        });
    }
    group.finish();
}

criterion_group!(benches, quic_stream, quic_pipeline);
criterion_main!(benches);
