//! `wal`.

use std::io::Write;
use std::ops::ControlFlow;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use clap::{ArgGroup, Args, Subcommand, ValueEnum};
use jiff::Timestamp;

use crate::commands::msgpack;
use crate::commands::output::{self, FormatArgs, count, note, say};
use crate::commands::program::Extension;
use crate::core::{Configuration, Versions};
use crate::node::recover::LogPoint;
use crate::node::start::restore::IN_MEMORY_FILE;
use crate::server::failure::Failure;
use crate::server::units::{Unit, log_point};
use crate::snapshot::{self, Past, VerifyError};
use crate::types::LogId;
use crate::wal::{
    BatchItem, DirReader, EntryItem, HISTORY_DIR, HeaderItem, Item, LogEnd, LogOptions, MappedDir, Medium, MetaItem,
    OpenError, RepairPlan, SegmentItem, StopItem, Verified, inspect, plan_repair, repair, verify,
};

/// Characters of a command in a line of text.
const COMMAND_CHARS: usize = 400;

/// Inspect, verify and repair a node's log on disk.
///
/// dump and verify only read: they take no lock and map no file, so they can be used on the directory of a running
/// node, on a copy, and on a damaged log.
#[derive(Debug, Args)]
pub(crate) struct WalArgs {
    #[command(subcommand)]
    command: WalCommand,
}

#[derive(Debug, Subcommand)]
enum WalCommand {
    Dump(WalDumpArgs),
    Verify(WalVerifyArgs),
    Repair(WalRepairArgs),
}

/// Print the contents of the log files and of their history, as far as they can be read.
///
/// Prints term, vote and log start (never the directory's secrets), HINT, each segment header, and each batch with
/// its entries. Commands are shown as `propose` takes them; long ones in full with -o json only. For an encoding that
/// `propose` lacks, use --payloads. Damage is reported, and reading continues with the next intact batch. Use `verify`
/// to find out whether the log would open.
#[derive(Debug, Args)]
#[command(after_help = "Examples:\n  \
        {program} wal dump /var/lib/shop/data\n  \
        {program} wal dump /var/lib/shop/data --from 100 --to 120 --payloads text")]
struct WalDumpArgs {
    /// Data directory of a node, or a copy of it
    dir: PathBuf,

    /// First index to show, or a time such as 2027-01-09T14:30:00Z
    #[arg(long, value_name = "INDEX|TIME", value_parser = log_point)]
    from: Option<LogPoint>,

    /// Last index or time to show
    #[arg(long, value_name = "INDEX|TIME", value_parser = log_point)]
    to: Option<LogPoint>,

    /// Show the first bytes of each payload in this form
    #[arg(long, value_name = "FORM")]
    payloads: Option<PayloadForm>,

    /// Number of payload bytes to show
    #[arg(long, value_name = "BYTES", default_value_t = 64, value_parser = Unit::Bytes.any::<usize>())]
    preview: usize,

    #[command(flatten)]
    format: FormatArgs,
}

/// How payloads are shown.
#[derive(Clone, Copy, Debug, ValueEnum)]
enum PayloadForm {
    /// Hexadecimal
    Hex,
    /// UTF-8, with control characters and invalid bytes escaped
    Text,
}

/// Check whether a log would open, and whether its snapshot is whole.
///
/// Runs the checks of a starting node without changing anything. The exit code is 0 if the log would open, 1 if it
/// would be refused or if its snapshot is damaged or missing. The store of a state machine on disk is not checked.
///
/// Releases before 0.1.7 did not record whether the state is in memory or on disk. If only such releases have started
/// the directory, a missing snapshot gives only a warning.
///
/// The log of a running node may change during the check; a write in progress is not reported as damage. Such a log
/// is reported as unclean, because it has not been closed.
#[derive(Debug, Args)]
#[command(after_help = "Example:\n  {program} wal verify /var/lib/shop/data")]
struct WalVerifyArgs {
    /// Data directory of a node, or a copy of it
    dir: PathBuf,

    #[command(flatten)]
    format: FormatArgs,
}

/// Repair a log that is refused as corrupt, by keeping its intact part.
///
/// Shows what is kept and what is lost, and asks for confirmation. Removed data stays in the directory in files named
/// repair-*. The replica keeps its identity, term and vote, but may have lost entries that it acknowledged; META
/// therefore marks the log as under repair. The node can be started: it catches up from the leader, and votes and
/// counts towards quorums only after that. A majority of the other voters must be healthy.
#[derive(Debug, Args)]
#[command(group = ArgGroup::new("decided").args(["yes", "dry_run"]))]
#[command(mut_args = output::json_needs_decision)]
#[command(after_help = "Examples:\n  \
        {program} wal repair /var/lib/shop/data --dry-run\n  \
        {program} wal repair /var/lib/shop/data --yes")]
struct WalRepairArgs {
    /// Data directory of a stopped node
    dir: PathBuf,

    /// Only show what would be done
    #[arg(long, conflicts_with = "yes")]
    dry_run: bool,

    /// Do not ask for confirmation
    #[arg(long)]
    yes: bool,

    #[command(flatten)]
    format: FormatArgs,
}

pub(crate) fn run(args: WalArgs, extension: Option<&Extension>) -> Result<(), Failure> {
    match args.command {
        WalCommand::Dump(args) => dump(&args, extension),
        WalCommand::Verify(args) => check(&args, extension),
        WalCommand::Repair(args) => mend(&args),
    }
}

fn dump(args: &WalDumpArgs, extension: Option<&Extension>) -> Result<(), Failure> {
    let history = Past::read(&args.dir).map(|past| past.files_for(&past.bases)).unwrap_or_default();
    let files = DirReader::open(&args.dir)?.with_history(history.clone());
    note_use(&files);

    let range = |of: fn(LogPoint) -> Option<u64>| {
        args.from.and_then(of).unwrap_or(0)..=args.to.and_then(of).unwrap_or(u64::MAX)
    };
    let indexes = range(|point| if let LogPoint::Index(index) = point { Some(index) } else { None });
    let times = range(|point| if let LogPoint::Time(time_us) = point { Some(time_us) } else { None });

    let mut out = std::io::BufWriter::new(std::io::stdout().lock());
    let mut print = |item: &Item<'_>| {
        let line = if args.format.json() { json_line(item, args, extension) } else { text_line(item, args, extension) };
        if output::written(writeln!(out, "{line}")) { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
    };

    // Only its entries tell whether a batch lies within the times.
    let mut waiting = None;
    let mut each = |item: Item<'_>| match item {
        Item::Segment(segment) if history.contains(&segment.file) => {
            print(&Item::Segment(SegmentItem { file: format!("{HISTORY_DIR}/{}", segment.file), ..segment }))
        }
        Item::Batch(batch) if times != (0..=u64::MAX) => {
            waiting = Some(batch);
            ControlFlow::Continue(())
        }
        Item::Entry(entry) if !times.contains(&entry.time_us) => ControlFlow::Continue(()),
        Item::Entry(entry) => {
            waiting.take().map_or(ControlFlow::Continue(()), |batch| print(&Item::Batch(batch)))?;
            print(&Item::Entry(entry))
        }
        other => print(&other),
    };
    inspect(&files, indexes, &mut each)?;
    output::written(out.flush());
    Ok(())
}

fn note_use(files: &DirReader) -> bool {
    let holder = files.in_use_by();
    if let Some(process) = holder {
        note!("note: process {process} has this log open, so it may change while it is read");
    }
    holder.is_some()
}

fn json_line(item: &Item<'_>, args: &WalDumpArgs, extension: Option<&Extension>) -> String {
    let mut value = serde_json::to_value(item).unwrap_or_default();
    if let Item::Entry(entry) = item {
        if let Some(form) = args.payloads {
            value["payload"] = preview(entry.payload, form, args.preview).into();
        }
        if let Some(versions) = versions(entry) {
            value["feature_level"] = versions.level.into();
            value["machine_version"] = versions.machine.into();
        } else if let Some(Ok(command)) = own_command(entry, extension).as_deref().map(serde_json::from_str) {
            value["command"] = command;
        } else if let Some(command) = serde_command(entry) {
            value["command"] = command;
        }
    }
    output::document(value).to_string()
}

/// The versions of the cluster, if the entry is a configuration.
fn versions(entry: &EntryItem<'_>) -> Option<Versions> {
    let payload = (entry.kind == "configuration").then_some(entry.payload)?;
    Some(Configuration::decode(payload).ok()?.versions())
}

/// None for other entries, and for commands of another state machine or a newer release.
fn own_command(entry: &EntryItem<'_>, extension: Option<&Extension>) -> Option<String> {
    (extension?.describe)((entry.kind == "command").then_some(entry.payload)?)
}

fn serde_command(entry: &EntryItem<'_>) -> Option<serde_json::Value> {
    msgpack::entry_to_json((entry.kind == "command").then_some(entry.payload)?)
}

fn command_text(entry: &EntryItem<'_>, extension: Option<&Extension>) -> Option<String> {
    let text = own_command(entry, extension).or_else(|| Some(serde_command(entry)?.to_string()))?;
    let text = console::truncate_str(&text, COMMAND_CHARS, "...");
    Some(output::printable_json(&text))
}

fn text_line(item: &Item<'_>, args: &WalDumpArgs, extension: Option<&Extension>) -> String {
    match item {
        Item::Meta(meta) => meta_text(meta),
        Item::Hint(hint) => format!(
            "HINT  durable {}, committed {}{}",
            hint.durable,
            hint.commit,
            if hint.failed { ", the log had failed" } else { "" }
        ),
        Item::Segment(segment) => {
            let header = segment.header.as_ref().map_or(String::new(), header_text);
            let size = count(segment.size);
            format!("{}  {}, {size} bytes{header}", segment.file, segment.state)
        }
        Item::Batch(batch) => batch_text(batch),
        Item::Entry(entry) => entry_text(entry, args, extension),
        Item::Stop(stop) => stop_text(stop),
    }
}

fn meta_text(meta: &MetaItem) -> String {
    let vote = match meta.voted_node {
        0 => "no node".to_owned(),
        node => format!("node {node} ({})", meta.voted_incarnation),
    };
    let repair = match (meta.repairing, meta.repair_index) {
        (false, _) => "no".to_owned(),
        (true, 0) => "yes, floor not known yet".to_owned(),
        (true, index) => format!("yes, floor {}.{index}", meta.repair_term),
    };

    let mut text = format!(
        "META  node {}, cluster {}\n      incarnation {}, founder {}\n      \
         update {}, term {}, voted for {vote}\n      \
         log start {}.{}, next segment {:x} or above, clean end {}\n      under repair: {repair}",
        meta.node,
        meta.cluster,
        meta.incarnation,
        meta.genesis,
        meta.seq,
        meta.term,
        meta.start_term,
        meta.start_index,
        meta.next_segment,
        meta.clean_end,
    );
    if let Some(trouble) = &meta.trouble {
        text += &format!("\n      trouble: {trouble}");
    }
    text
}

fn header_text(header: &HeaderItem) -> String {
    let follows = match (header.reset, header.prev_segment) {
        (true, _) => format!("a new log after {}.{}", header.prev_term, header.prev_index),
        (false, 0) => "the first".to_owned(),
        (false, _) => format!("follows {} and entry {}.{}", header.prev_end, header.prev_term, header.prev_index),
    };
    format!(", number {:x}, unit {}, {follows}, synced up to {}", header.segment, header.unit, header.synced_upto)
}

fn batch_text(batch: &BatchItem) -> String {
    let last = (batch.first_index + u64::from(batch.entries)).saturating_sub(1);
    let what = match (batch.truncates, batch.entries) {
        (true, 0) => format!("drops {} and on", batch.first_index),
        (true, _) => format!("{}..={last}, replacing what was there", batch.first_index),
        (false, 0) => String::new(),
        (false, _) => format!("{}..={last}", batch.first_index),
    };
    let behind = if batch.behind_damage { ", behind damage" } else { "" };

    format!(
        "  {:>10}  batch {} {} {what}  {} bytes, synced up to {}, committed {}{behind}",
        batch.offset,
        batch.batch,
        batch.kind,
        count(u64::from(batch.bytes)),
        batch.synced_upto,
        batch.commit_hint
    )
}

fn entry_text(entry: &EntryItem<'_>, args: &WalDumpArgs, extension: Option<&Extension>) -> String {
    let time = i64::try_from(entry.time_us).map(Timestamp::from_microsecond);
    let time = match time {
        Ok(Ok(time)) => time.to_string(),
        _ => format!("{} us", entry.time_us),
    };

    let payload = match args.payloads {
        Some(form) => Some(preview(entry.payload, form, args.preview)),
        None => versions(entry).map(|versions| versions.to_string()).or_else(|| command_text(entry, extension)),
    };
    let payload = payload.map_or(String::new(), |text| format!("  {text}"));

    format!(
        "  {:>10}    {}.{} {} {} bytes  {time}{payload}",
        entry.offset,
        entry.term,
        entry.index,
        entry.kind,
        count(entry.bytes as u64)
    )
}

fn stop_text(stop: &StopItem) -> String {
    let claims = match stop.claims {
        Some((first, entries)) => format!(" (the header claims {entries} entries from {first} on)"),
        None => String::new(),
    };
    let next = match stop.next {
        Some(next) => format!("intact batches continue at {next}"),
        None => "no intact batch follows".to_owned(),
    };
    format!("  {:>10}  stop in {}: {}{claims}; {next}", stop.offset, stop.file, stop.what)
}

fn preview(payload: &[u8], form: PayloadForm, limit: usize) -> String {
    let shown = payload.get(..limit).unwrap_or(payload);
    let text = match form {
        PayloadForm::Hex => data_encoding::HEXLOWER.encode(shown),
        PayloadForm::Text => shown.utf8_chunks().fold(String::new(), |mut text, chunk| {
            // Escaped, since the terminal would interpret control characters.
            text += &output::printable(&chunk.valid().replace('\\', r"\\"));
            text.extend(chunk.invalid().iter().map(|byte| format!("\\x{byte:02x}")));
            text
        }),
    };
    if payload.len() > limit { format!("{text}...") } else { text }
}

fn check(args: &WalVerifyArgs, extension: Option<&Extension>) -> Result<(), Failure> {
    let files = DirReader::open(&args.dir)?;
    let live = note_use(&files);
    let verified = verify(&files, false);
    let snapshot = match &verified {
        Ok(log) => check_snapshot(&args.dir, &files, log, extension),
        Err(_) => Ok(None),
    };

    if args.format.json() {
        let mut verdict = verdict_json(&verified, live);
        match &snapshot {
            Ok(last) => verdict["snapshot_index"] = last.map(|position| position.index).into(),
            Err(why) => {
                verdict["verdict"] = "refused".into();
                verdict["what"] = why.to_string().into();
            }
        }
        say!("{}", output::document(verdict));
    }

    let verified = verified?;
    let snapshot = snapshot?;
    if !args.format.json() {
        print_verified(&verified, snapshot, live);
    }
    Ok(())
}

/// Returns the last entry of the snapshot that the node would start from.
fn check_snapshot(
    dir: &Path,
    files: &DirReader,
    log: &Verified,
    extension: Option<&Extension>,
) -> Result<Option<LogId>, Failure> {
    let start = log.start.index;
    let advice = match start {
        0 => "the log still has every entry, so move that file away while the node is stopped",
        _ => "put the file back from a copy, or move this directory away and replace the node",
    };

    match snapshot::verify(dir) {
        Err(damage @ VerifyError::Damaged { .. }) => Err(Failure::new(format!("{damage}; {advice}"))),
        Ok(None) if start > 0 => {
            let missing = format!("the log begins after entry {start}, and no snapshot covers that entry");
            if dir.join(IN_MEMORY_FILE).exists() || has_only_own_commands(files, extension) {
                return Err(Failure::new(format!("{missing}; {advice}")));
            }
            note!("warning: {missing}; the node starts only if its state machine has a store on disk");
            Ok(None)
        }
        found => Ok(found?),
    }
}

/// Whether the log has commands, all of the extension. Releases before 0.1.7 leave no mark of their kind of state.
fn has_only_own_commands(files: &DirReader, extension: Option<&Extension>) -> bool {
    let mut is_own = false;
    let read = inspect(files, 0..=u64::MAX, &mut |item| {
        if let Item::Entry(entry) = item
            && entry.kind == "command"
        {
            is_own = own_command(&entry, extension).is_some();
            if !is_own {
                return ControlFlow::Break(());
            }
        }
        ControlFlow::Continue(())
    });
    read.is_ok() && is_own
}

fn verdict_json(verified: &Result<Verified, OpenError>, live: bool) -> serde_json::Value {
    let log = match verified {
        Ok(log) => log,
        Err(OpenError::Corrupt(damage)) => {
            return serde_json::json!({
                "verdict": "corrupt", "live": live, "file": damage.file, "offset": damage.offset,
                "first_index": damage.first, "last_index": damage.last, "what": damage.what,
                "evidence": damage.evidence,
            });
        }
        Err(error) => {
            return serde_json::json!({
                "verdict": "refused", "live": live, "what": error.to_string()
            });
        }
    };

    let (verdict, torn_bytes) = match log.end {
        LogEnd::Clean => ("clean", 0),
        LogEnd::Unclean { torn_bytes, .. } => ("unclean", torn_bytes),
    };
    serde_json::json!({
        "verdict": verdict, "live": live, "torn_bytes": torn_bytes, "node": log.node,
        "cluster": log.cluster.to_string(), "incarnation": log.incarnation.to_string(),
        "term": log.hard_state.term, "start_index": log.start.index, "start_term": log.start.term,
        "last_index": log.last.index, "last_term": log.last.term, "commit_hint": log.commit,
        "repairing": log.repairing.is_some(), "segments": log.segments.len(),
        "spare_files": log.spare.len(),
    })
}

fn print_verified(log: &Verified, snapshot: Option<LogId>, live: bool) {
    let verdict = match (&log.end, live) {
        (LogEnd::Clean, _) => "clean: it was closed, and everything in it is whole".to_owned(),
        (LogEnd::Unclean { torn_bytes: 0, .. }, true) => "in use: everything in it is whole".to_owned(),
        (LogEnd::Unclean { torn_bytes: 0, .. }, false) => {
            "unclean: it was not closed, and everything in it is whole".to_owned()
        }
        (LogEnd::Unclean { torn_bytes, torn }, _) => format!(
            "unclean: a torn tail of {} bytes, never acknowledged, is dropped at the next start \
             ({})",
            count(*torn_bytes),
            torn.as_deref().unwrap_or("unfinished")
        ),
    };

    say!("{verdict}");
    say!("  node        {}, cluster {}", log.node, log.cluster);
    say!("  incarnation {}", log.incarnation);
    say!("  term        {}", log.hard_state.term);
    if let Some(last) = snapshot {
        say!("  snapshot    {last}");
    }
    say!("  log start   {}", log.start);
    say!("  last entry  {}", log.last);
    say!("  committed   {} at least", log.commit);
    if let Some(floor) = log.repairing {
        let floor = Some(floor).filter(|floor| floor.index > 0).unwrap_or_default();
        say!("  under repair, floor {floor}: it neither votes nor counts until it has caught up");
    }

    for segment in &log.segments {
        let range = match segment.range {
            Some((first, last)) => format!("entries {first}..={last}"),
            None => "no entry".to_owned(),
        };
        let bytes = count(segment.frame_bytes);
        say!("  {}  {range}, {bytes} bytes of them", segment.file);
    }
    say!("  {} files that are spare or left over", log.spare.len());
}

fn mend(args: &WalRepairArgs) -> Result<(), Failure> {
    // Opened for reading first, so that a wrong path does not create a directory.
    let reader = DirReader::open(&args.dir)?;
    if args.dry_run {
        let plan = plan_repair(&reader)?;
        if args.format.json() {
            say!("{}", output::document(plan_json(&plan, None)));
        } else {
            print_plan(&plan);
            say!("Nothing was changed.");
        }
        return Ok(());
    }

    let options = LogOptions {
        // Nothing is mapped here.
        allow_unsupported_fs: true,
        ..LogOptions::default()
    };
    // A directory without a log must not get a lock file either.
    inspect(&reader, 0..=0, &mut |_| ControlFlow::Break(()))?;
    let medium = MappedDir::open(&args.dir, Arc::new(drop), &options)?;

    let plan = plan_repair(&**medium.files())?;
    if !args.format.json() {
        print_plan(&plan);
    }
    if !args.yes && !output::confirm("Type yes to repair: ")? {
        return Err(Failure::new("not repaired; nothing was changed"));
    }

    let stamp = Timestamp::now().strftime("%Y%m%dT%H%M%SZ").to_string();
    repair(&**medium.files(), &plan, &stamp)?;

    if args.format.json() {
        say!("{}", output::document(plan_json(&plan, Some(&stamp))));
        return Ok(());
    }
    say!("Repaired. The old files and copies are in the same directory, as repair-{stamp}-*.");
    say!(
        "The replica may lack entries that it acknowledged. Start its node as before: it catches up with the leader, \
         and votes and counts again after that."
    );
    Ok(())
}

/// Converts a repair plan to JSON. `stamp` is that of the repair, if it was made.
fn plan_json(plan: &RepairPlan, stamp: Option<&str>) -> serde_json::Value {
    serde_json::json!({
        "damage": plan.damage.to_string(), "kept_index": plan.kept.index, "kept_term": plan.kept.term,
        "lost": plan.lost(), "loses_committed": plan.loses_committed(), "moved": plan.set_aside,
        "copied": plan.copied, "repaired": stamp.is_some(),
        "prefix": stamp.map(|stamp| format!("repair-{stamp}-")),
    })
}

fn print_plan(plan: &RepairPlan) {
    say!("{}", plan.damage);
    say!("");

    say!("kept   everything up to entry {}", plan.kept);
    match plan.lost() {
        Some((first, last)) => {
            say!("lost   entries {first}..={last}, as far as headers name them")
        }
        None => say!("lost   from entry {} on; their number is unknown", plan.kept.index + 1),
    }
    if let Some((low, high)) = plan.lost_terms {
        let (entries, bytes) = plan.readable;
        say!("       {} of them, {} bytes, can still be read, terms {low}..={high}", count(entries), count(bytes));
    }
    if plan.loses_committed() {
        say!("       COMMITTED ENTRIES ARE AMONG THEM, at least up to {}", plan.commit)
    } else {
        say!("       none is known to be committed, but any may be")
    }

    for name in &plan.set_aside {
        say!("moved  {name} to repair-<time>-{name}");
    }
    for name in &plan.copied {
        say!("copied {name} to repair-<time>-{name}");
    }
}
