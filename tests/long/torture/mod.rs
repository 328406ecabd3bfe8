//! Three to five processes under many kinds of faults at once, while clients write, read and watch. Every history is
//! judged. A run is a sequence of pieces, each with its own faults.
//!
//! By default one short piece with a fixed seed runs. With `CONVEYOR_TORTURE=DIR` pieces of about a minute follow
//! each other for `CONVEYOR_TORTURE_SECS`; the cluster, the number of the next piece and the results are kept in
//! the directory, and the next call continues there.

mod disk;
mod drills;
mod faults;
mod linear;
mod load;
mod piece;
mod processes;
mod record;
mod story;

use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use crate::common::random::Random;
use faults::World;
use load::Load;
use piece::Plan;
use processes::{Ports, Processes, Usage};
use record::{Line, State};

use crate::common;

/// A piece that hangs fails by then.
const PIECE_ENDS_WITHIN: Duration = Duration::from_secs(600);
/// A seed whose first piece has many kinds of faults.
const SHORT: u64 = 17_145;
/// Pieces after which it is known what a process uses.
const LEARNING: u64 = 3;

/// A run in a directory.
struct Run {
    dir: PathBuf,
    state: State,
    world: Arc<World>,
}

impl Run {
    async fn open(dir: &Path, seed: u64, lasting: bool) -> Self {
        let state = State::load(dir).unwrap_or_else(|| {
            let mut random = Random::named(std::process::id().into(), "ports", seed);
            State::new(seed, Ports::draw(|| random.next()))
        });
        state.save(dir);
        let processes = Arc::new(Processes::open(dir, state.ports.clone(), lasting));
        let world = World::start(Arc::clone(&processes)).await;
        let finished = piece::finished(&world).await;
        processes.founded();
        // The end of a run between the two leaves the cluster one ahead.
        let (kept, next) = (state.finished, Some(state.next));
        assert!(finished == kept || finished == next, "the cluster had finished piece {kept:?} and says {finished:?}");
        Self { dir: dir.to_owned(), state, world: Arc::new(world) }
    }

    /// Runs the next piece, and keeps what came of it.
    async fn piece(&mut self, rounds: u64, longest: u64) -> Line {
        let plan = Plan { seed: self.state.seed, number: self.state.next, rounds, longest };
        let load = Arc::new(Load::new(&self.world, plan.number));
        let (begun, world) = (Instant::now(), Arc::clone(&self.world));
        world.struck.lock().expect("no panic").clear();
        let mut running = tokio::spawn(piece::run(world, Arc::clone(&load), plan));
        let ended = tokio::time::timeout(PIECE_ENDS_WITHIN, &mut running).await;
        running.abort();
        let result = match ended {
            Ok(Ok(result)) => self.compare(result),
            Ok(Err(panicked)) => Err(said(panicked)),
            Err(_) => Err(format!("it hangs for {PIECE_ENDS_WITHIN:?}")),
        };
        let mut line = Line {
            piece: plan.number,
            seed: plan.seed,
            commit: record::commit(),
            seconds: begun.elapsed().as_secs_f64(),
            faults: self.world.struck.lock().expect("no panic").clone(),
            operations: load.outcomes.by_name(),
            ..Line::default()
        };
        let failed = line.take(result).is_err();
        self.state.next += 1;
        if failed {
            self.put_aside(&load).await;
        } else {
            self.state.finished = Some(plan.number);
            self.world.processes.begin_logs();
        }
        self.state.save(&self.dir);
        record::append(&self.dir, &line);
        println!("{}", serde_json::to_string(&line).expect("JSON"));
        line
    }

    /// What is known only beside earlier pieces, or from the logs.
    fn compare(&mut self, result: piece::Result) -> Result<piece::Result, String> {
        let complaints = piece::complaints(&self.world);
        if !complaints.is_empty() {
            return Err(format!("in the logs: {}", complaints.join("\n")));
        }
        let most = result.usage.iter().copied().fold(Usage::default(), Usage::max);
        if self.state.learned < LEARNING {
            self.state.learned += 1;
            self.state.usual = self.state.usual.max(most);
        } else if most.is_far_over(self.state.usual) {
            let usual = self.state.usual;
            return Err(format!("a process grows: {most:?}, at first {usual:?}"));
        }
        Ok(result)
    }

    /// Keeps everything of a piece that failed; the next one begins with a new cluster.
    async fn put_aside(&mut self, load: &Load) {
        self.world.kill_all().await;
        let to = self.dir.join(format!("failed-{}", self.state.next - 1));
        self.world.processes.put_aside(&to);
        fs::write(to.join("history.txt"), load.story.print()).expect("written");
        println!("logs, data and history are in {}", to.display());
        self.state.finished = None;
    }
}

/// What a task said when it panicked.
fn said(panicked: tokio::task::JoinError) -> String {
    let why = match panicked.try_into_panic() {
        Ok(why) => why,
        Err(error) => return error.to_string(),
    };
    let text = why.downcast_ref::<String>().cloned();
    let text = text.or_else(|| why.downcast_ref::<&str>().map(ToString::to_string));
    text.unwrap_or_else(|| "a panic without a message".into())
}

fn setting(name: &str) -> Option<u64> {
    let set = std::env::var(name).ok()?;
    Some(set.parse().expect(name))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_cluster_keeps_its_guarantees_under_many_simultaneous_faults() {
    let Some(dir) = std::env::var_os("CONVEYOR_TORTURE").map(PathBuf::from) else {
        return short().await;
    };
    fs::create_dir_all(&dir).expect("a directory");
    let dir = dir.canonicalize().expect("it is there");
    let lock = fs::File::create(dir.join("lock")).expect("a file");
    lock.try_lock().expect("no other run uses the directory");
    let seconds = setting("CONVEYOR_TORTURE_SECS").unwrap_or(3600);
    let ends = Instant::now() + Duration::from_secs(seconds);
    let fresh = std::time::UNIX_EPOCH.elapsed().expect("a clock").as_secs();
    let seed = setting("CONVEYOR_TORTURE_SEED").unwrap_or(fresh);
    let mut run = Run::open(&dir, seed, true).await;
    if !run.world.fills() {
        println!("full disks are left out: they need root, to mount small file systems");
    }
    let mut verdict = "ok".to_owned();
    while Instant::now() < ends && verdict == "ok" {
        verdict = run.piece(6, 8000).await.verdict;
    }
    run.world.stop().await;
    let (pieces, hours, failed) = record::sum(&dir);
    println!("in all {pieces} pieces, {hours:.2} hours, {failed} failed");
    assert_eq!(verdict, "ok");
}

/// One piece with a fixed seed, in memory where that can be. Direct writes need the images of a lasting run.
async fn short() {
    let _guard = common::real_time_guard();
    let dir = common::clusters::folder();
    let mut run = Run::open(dir.path(), SHORT, common::open_log::is_direct()).await;
    common::needs("root, to mount small file systems", run.world.fills());
    let line = run.piece(2, 2500).await;
    if line.verdict != "ok" {
        let kept = dir.keep();
        panic!("{}\nkept in {}", line.verdict, kept.display());
    }
    // As the next call of a long run asks.
    assert_eq!(piece::finished(&run.world).await, Some(0));
}
