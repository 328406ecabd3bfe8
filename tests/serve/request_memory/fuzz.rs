//! The fuzz target for serde requests, which `fuzz/fuzz_targets/serde_request.rs` includes too.

use std::cell::Cell;
use std::collections::BTreeMap;

use conveyor_raft::state_machine::fuzz::read_as_edge;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

/// The bytes of memory that a byte of a request may take, and those that any request may take.
const BOUND: Bound = Bound { factor: 100, allowance: 16 << 10 };
/// The same for a type that serde copies at each level.
const BOUND_WITH_COPIES: Bound = Bound { factor: 400, allowance: 5 << 20 };
/// The longest refusal, which may quote an escaped path.
const REFUSAL: usize = 8 << 10;
/// A request grows no further from this size on.
const SIZE: usize = 64 << 10;
/// The fields and variants of the types below.
const NAMES: [&str; 6] = ["type", "Set", "to", "then", "all", "labels"];

struct Bound {
    factor: usize,
    allowance: usize,
}

#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
struct Plain {
    to: Option<u8>,
    then: Option<Box<Plain>>,
    all: Vec<Plain>,
}

#[derive(Serialize, Deserialize)]
enum Variants {
    Set(Plain),
}

#[derive(Serialize, Deserialize)]
#[serde(tag = "type")]
enum Tagged {
    Set(Plain),
}

#[derive(Serialize, Deserialize)]
struct Flat {
    #[serde(flatten)]
    plain: Plain,
    #[serde(default)]
    labels: BTreeMap<String, u8>,
}

#[derive(Serialize, Deserialize)]
#[serde(untagged)]
enum Tree {
    Leaf(Measured<u8>),
    Map(BTreeMap<String, Tree>),
    List(Vec<Tree>),
}

/// Makes a request of `bytes`, and decodes it as the client edge does, as several types. Its memory must be in
/// proportion to its size, and a refusal must be short. `allocated` returns the bytes of the heap that are in use.
///
/// # Errors
/// The violated property.
pub(crate) fn request(bytes: &[u8], allocated: fn() -> usize) -> Result<(), String> {
    let mut maker = Maker { choices: bytes.iter(), request: Vec::new() };
    let is_from_json = maker.choose(2) == 1;
    maker.value(0);

    let checks = [check::<Plain>, check::<Variants>, check::<Tagged>, check::<Flat>];
    checks.iter().try_for_each(|check| check(&maker.request, is_from_json, BOUND, allocated))?;
    check::<Tree>(&maker.request, is_from_json, BOUND_WITH_COPIES, allocated)
}

fn check<C: Serialize + DeserializeOwned>(
    request: &[u8],
    is_from_json: bool,
    bound: Bound,
    allocated: fn() -> usize,
) -> Result<(), String> {
    let before = allocated();
    HEAP.set(Heap { allocated, most: before });
    let decoded = read_as_edge::<Measured<C>>(request, is_from_json);
    measure();

    let taken = HEAP.get().most - before;
    let refusal = decoded.err().map_or(0, |error| error.to_string().len());
    if taken > bound.factor * request.len() + bound.allowance || refusal > REFUSAL {
        let kind = std::any::type_name::<C>();
        return Err(format!("a {kind} of {} bytes took {taken}, and its refusal has {refusal}", request.len()));
    }
    Ok(())
}

#[derive(Clone, Copy)]
struct Heap {
    allocated: fn() -> usize,
    most: usize,
}

thread_local! {
    static HEAP: Cell<Heap> = const { Cell::new(Heap { allocated: || 0, most: 0 }) };
}

fn measure() {
    let heap = HEAP.get();
    HEAP.set(Heap { most: heap.most.max((heap.allocated)()), ..heap });
}

/// Measures the heap at the end of each pass over a value: for a command, when the checks hold all that they have
/// gathered, and for a leaf, when serde holds all its copies.
struct Measured<C>(C);

impl<'de, C: Deserialize<'de>> Deserialize<'de> for Measured<C> {
    fn deserialize<D: Deserializer<'de>>(decoder: D) -> Result<Self, D::Error> {
        let decoded = C::deserialize(decoder);
        measure();
        decoded.map(Self)
    }
}

impl<C: Serialize> Serialize for Measured<C> {
    fn serialize<S: Serializer>(&self, out: S) -> Result<S::Ok, S::Error> {
        let written = self.0.serialize(out);
        measure();
        written
    }
}

/// Writes MessagePack. A few choices make a long, wide or deep value, which a fuzzer would hardly spell out.
struct Maker<'a> {
    choices: std::slice::Iter<'a, u8>,
    request: Vec<u8>,
}

impl Maker<'_> {
    const STRING: u8 = 0xdb;
    const ARRAY: u8 = 0xdd;
    const MAP: u8 = 0xdf;

    fn choose(&mut self, count: usize) -> usize {
        self.choices.next().map_or(0, |choice| usize::from(*choice) % count)
    }

    fn begin(&mut self, marker: u8, len: usize) {
        self.request.push(marker);
        self.request.extend((len as u32).to_be_bytes());
    }

    fn text(&mut self, text: &[u8]) {
        match text.len() {
            short @ ..32 => self.request.push(0xa0 | short as u8),
            long => self.begin(Self::STRING, long),
        }
        self.request.extend(text);
    }

    fn name(&mut self) {
        let known = NAMES.get(self.choose(NAMES.len() + 3));
        let text = match known {
            Some(name) => name.as_bytes().to_vec(),
            // An error escapes a control character, and replaces a byte that is not UTF-8.
            None => vec![[b'k', 0x01, 0xff][self.choose(3)]; 1 << self.choose(16)],
        };
        self.text(&text);
    }

    fn value(&mut self, depth: usize) {
        let is_full = self.request.len() >= SIZE || depth > 8;
        match if is_full { 0 } else { self.choose(10) } {
            0 => self.request.push(1),
            1 => {
                let any = self.choose(256);
                self.request.push(any as u8);
            }
            2 => self.name(),
            3 => {
                let items = self.choose(4);
                self.begin(Self::ARRAY, items);
                (0..items).for_each(|_| self.value(depth + 1));
            }
            4 | 5 => {
                let fields = 4 * self.choose(256);
                self.begin(Self::MAP, fields);
                for field in 0..fields {
                    self.text(field.to_string().as_bytes());
                    self.request.push(1);
                }
            }
            6 => {
                for _ in 0..self.choose(140) {
                    self.request.extend(b"\x81\xa4then");
                }
                self.value(depth + 1);
            }
            7 => {
                self.request.extend(b"\x82\xa4type\xa3Set");
                self.field(depth);
            }
            _ => {
                let fields = self.choose(4);
                self.begin(Self::MAP, fields);
                (0..fields).for_each(|_| self.field(depth));
            }
        }
    }

    fn field(&mut self, depth: usize) {
        self.name();
        self.value(depth + 1);
    }
}
