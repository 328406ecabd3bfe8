//! The metrics recorder of all tests. The integration tests include this file by its path.
#![allow(dead_code, reason = "each test program uses a part of it")]

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};

use metrics::{Counter, Gauge, Histogram, HistogramFn, Key, KeyName, Metadata, Recorder, SharedString, Unit};

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Series {
    /// Without the prefix `conveyor_raft_`.
    pub(crate) name: String,
    /// Names and values, in the order in which they were given.
    pub(crate) labels: Vec<(String, String)>,
}

impl Series {
    /// The name and the values of the labels, such as `snapshot_transfers_total/1/sent`.
    fn path(&self) -> String {
        let mut parts = vec![self.name.as_str()];
        parts.extend(self.labels.iter().map(|(_, value)| value.as_str()));
        parts.join("/")
    }
}

#[derive(Default)]
struct Cell {
    /// A counter's value, the bits of a gauge's value, or the number of a histogram's records.
    value: Arc<AtomicU64>,
    /// The bits of a histogram's last record.
    last_record: AtomicU64,
}

impl HistogramFn for Cell {
    fn record(&self, value: f64) {
        self.last_record.store(value.to_bits(), Ordering::Relaxed);
        // A test that has seen the count also sees the record.
        self.value.fetch_add(1, Ordering::Release);
    }
}

/// Keeps every series. Clones share them.
#[derive(Clone, Default)]
pub(crate) struct Figures(Arc<Mutex<BTreeMap<Series, Arc<Cell>>>>);

impl Figures {
    /// Each series with a counter's value, the bits of a gauge's value, or the number of a histogram's records.
    pub(crate) fn all(&self) -> Vec<(Series, u64)> {
        let cells = self.0.lock().expect("no test has panicked");
        cells.iter().map(|(series, cell)| (series.clone(), cell.value.load(Ordering::Acquire))).collect()
    }

    /// The name and the labels' values of each series, such as `snapshot_transfers_total/1/sent`.
    pub(crate) fn series(&self) -> Vec<String> {
        self.all().iter().map(|(series, _)| series.path()).collect()
    }

    /// The value of one series. `labels` are its labels' values, such as `1/sent`.
    pub(crate) fn of(&self, name: &str, labels: impl ToString) -> u64 {
        let path = format!("{name}/{}", labels.to_string());
        let (_, value) = self.all().into_iter().find(|(series, _)| series.path() == path).expect(&path);
        value
    }

    pub(crate) fn gauge(&self, name: &str, labels: impl ToString) -> f64 {
        f64::from_bits(self.of(name, labels))
    }

    /// The sum of the [series](Self::series) that begin and end with these texts.
    pub(crate) fn sum(&self, start: &str, end: &str) -> u64 {
        let mut all = self.all();
        all.retain(|(series, _)| series.path().starts_with(start) && series.path().ends_with(end));
        all.iter().map(|(_, value)| value).sum()
    }

    /// The last record of each histogram of this name that has one.
    pub(crate) fn last_records(&self, name: &str) -> Vec<f64> {
        let cells = self.0.lock().expect("no test has panicked");
        let recorded =
            cells.iter().filter(|(series, cell)| series.name == name && cell.value.load(Ordering::Acquire) > 0);
        recorded.map(|(_, cell)| f64::from_bits(cell.last_record.load(Ordering::Relaxed))).collect()
    }

    fn cell(&self, key: &Key) -> Arc<Cell> {
        let name = key.name().strip_prefix("conveyor_raft_");
        let labels = key.labels().map(|label| (label.key().to_owned(), label.value().to_owned()));
        let series = Series { name: name.unwrap_or(key.name()).to_owned(), labels: labels.collect() };
        let mut cells = self.0.lock().expect("no test has panicked");
        Arc::clone(cells.entry(series).or_default())
    }
}

impl Recorder for Figures {
    fn describe_counter(&self, _: KeyName, _: Option<Unit>, _: SharedString) {}
    fn describe_gauge(&self, _: KeyName, _: Option<Unit>, _: SharedString) {}
    fn describe_histogram(&self, _: KeyName, _: Option<Unit>, _: SharedString) {}

    fn register_counter(&self, key: &Key, _: &Metadata<'_>) -> Counter {
        Counter::from_arc(self.cell(key).value.clone())
    }

    fn register_gauge(&self, key: &Key, _: &Metadata<'_>) -> Gauge {
        Gauge::from_arc(self.cell(key).value.clone())
    }

    fn register_histogram(&self, key: &Key, _: &Metadata<'_>) -> Histogram {
        Histogram::from_arc(self.cell(key))
    }
}
