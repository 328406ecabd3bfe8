//! The forms that a type takes in the recipes. Each value stands for a number, which no change may lose.

use std::fmt::Debug;

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

/// The release that has version 2.
const VERSION_2: u8 = 2;

/// A type as one release has it. `settled` is the newest release that the client knows and no node can leave.
pub(super) trait Form: Clone + Debug + Serialize + DeserializeOwned + Send + Sync + 'static {
    fn in_command(number: u32, settled: u8) -> Self;

    fn number(&self) -> u32;

    fn in_query(number: u32, settled: u8) -> Self {
        Self::in_command(number, settled)
    }

    /// The stored value as a response, an answer or a watched value.
    fn in_reply(&self) -> Self {
        self.clone()
    }

    /// The version that a command with this value needs.
    fn version(&self) -> u16 {
        1
    }

    /// What version 2 does to the values in the state, and to those of later commands.
    fn upgrade(&mut self) {}
}

/// Defines a form that is a struct, and that only holds the number in `$field`.
macro_rules! plain_struct {
    ($name:ident { $(#[$attribute:meta])? $field:ident }) => {
        #[derive(Clone, Debug, Serialize, Deserialize)]
        pub(super) struct $name {
            $(#[$attribute])?
            $field: u32,
        }

        impl Form for $name {
            fn in_command(number: u32, _: u8) -> Self {
                Self { $field: number }
            }

            fn number(&self) -> u32 {
                self.$field
            }
        }
    };
}

/// Defines a form that is an enum with one variant.
macro_rules! plain_enum {
    ($name:ident { $(#[$attribute:meta])? $variant:ident }) => {
        #[derive(Clone, Debug, Serialize, Deserialize)]
        pub(super) enum $name {
            $(#[$attribute])?
            $variant(u32),
        }

        impl Form for $name {
            fn in_command(number: u32, _: u8) -> Self {
                Self::$variant(number)
            }

            fn number(&self) -> u32 {
                let Self::$variant(number) = self;
                *number
            }
        }
    };
}

plain_struct!(Struct { number });
plain_struct!(FieldKeepsName {
    #[serde(rename = "number", alias = "count")]
    count
});
plain_struct!(FieldRenamed {
    #[serde(alias = "number")]
    count
});

plain_enum!(Enum { Usual });
plain_enum!(VariantKeepsName {
    #[serde(rename = "Usual", alias = "Normal")]
    Normal
});
plain_enum!(VariantRenamed {
    #[serde(alias = "Usual")]
    Normal
});

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct FieldAdded {
    number: u32,
    #[serde(default)]
    more: u32,
}

impl Form for FieldAdded {
    fn in_command(number: u32, settled: u8) -> Self {
        let more = u32::from(settled >= VERSION_2);
        Self { number: number - more, more }
    }

    fn number(&self) -> u32 {
        self.number + self.more
    }

    fn version(&self) -> u16 {
        if self.more == 0 { 1 } else { 2 }
    }
}

/// Only queries and replies use its new field, so it needs no version.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct OptionAdded {
    number: u32,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    more: Option<u32>,
}

impl Form for OptionAdded {
    fn in_command(number: u32, _: u8) -> Self {
        Self { number, more: None }
    }

    fn number(&self) -> u32 {
        self.number + self.more.unwrap_or(0)
    }

    fn in_query(number: u32, settled: u8) -> Self {
        if settled >= 1 { Self { number: 0, more: Some(number) } } else { Self { number, more: None } }
    }

    fn in_reply(&self) -> Self {
        Self { number: self.number, more: Some(0) }
    }
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) enum VariantAdded {
    Usual(u32),
    New(u32),
}

impl Form for VariantAdded {
    fn in_command(number: u32, settled: u8) -> Self {
        if settled >= VERSION_2 { Self::New(number) } else { Self::Usual(number) }
    }

    fn number(&self) -> u32 {
        let (Self::Usual(number) | Self::New(number)) = self;
        *number
    }

    fn version(&self) -> u16 {
        if matches!(self, Self::New(_)) { 2 } else { 1 }
    }
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct NoteUsed {
    number: u32,
    note: String,
}

impl Form for NoteUsed {
    fn in_command(number: u32, _: u8) -> Self {
        Self { number, note: "by hand".into() }
    }

    fn number(&self) -> u32 {
        self.number
    }
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct NoteUnused {
    number: u32,
    #[serde(default)]
    note: String,
}

impl Form for NoteUnused {
    fn in_command(number: u32, _: u8) -> Self {
        Self { number, note: "still sent".into() }
    }

    fn number(&self) -> u32 {
        self.number
    }

    fn upgrade(&mut self) {
        self.note.clear();
    }
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct NoteUnwritten {
    number: u32,
    #[serde(default, skip_serializing)]
    note: String,
}

impl Form for NoteUnwritten {
    fn in_command(number: u32, _: u8) -> Self {
        Self { number, note: String::new() }
    }

    fn number(&self) -> u32 {
        self.number
    }

    fn upgrade(&mut self) {
        self.note.clear();
    }
}

/// Its default is not empty.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
enum Level {
    #[default]
    Low,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct LevelUnused {
    number: u32,
    #[serde(default)]
    level: Level,
}

impl Form for LevelUnused {
    fn in_command(number: u32, _: u8) -> Self {
        Self { number, level: Level::Low }
    }

    fn number(&self) -> u32 {
        self.number
    }
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct LevelUnwritten {
    number: u32,
    #[serde(default, skip_serializing, rename = "level")]
    _level: Level,
}

impl Form for LevelUnwritten {
    fn in_command(number: u32, _: u8) -> Self {
        Self { number, _level: Level::Low }
    }

    fn number(&self) -> u32 {
        self.number
    }
}

/// The clients of a release send `Rare` if it `IS_USED`.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) enum Rare<const IS_USED: bool> {
    Usual(u32),
    Rare(u32),
}

pub(super) type RareUsed = Rare<true>;
pub(super) type RareUnused = Rare<false>;

impl<const IS_USED: bool> Form for Rare<IS_USED> {
    fn in_command(number: u32, _: u8) -> Self {
        if IS_USED { Self::Rare(number) } else { Self::Usual(number) }
    }

    fn number(&self) -> u32 {
        let (Self::Usual(number) | Self::Rare(number)) = self;
        *number
    }

    fn upgrade(&mut self) {
        *self = Self::Usual(self.number());
    }
}

/// Stores the values of a [`Struct`] as the same bytes.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct Widened {
    number: Option<u64>,
}

impl Form for Widened {
    fn in_command(number: u32, settled: u8) -> Self {
        let high = u64::from(settled >= VERSION_2) << 32;
        Self { number: Some(high | u64::from(number)) }
    }

    fn number(&self) -> u32 {
        self.number.unwrap_or(0) as u32
    }

    fn version(&self) -> u16 {
        if self.number.is_some_and(|number| u32::try_from(number).is_ok()) { 1 } else { 2 }
    }
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct TextAdded {
    #[serde(default)]
    number: u32,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    text: Option<String>,
}

impl Form for TextAdded {
    fn in_command(number: u32, settled: u8) -> Self {
        let mut value = Self { number, text: None };
        if settled >= VERSION_2 {
            value.upgrade();
        }
        value
    }

    fn number(&self) -> u32 {
        self.text.as_deref().map_or(self.number, parsed)
    }

    fn in_reply(&self) -> Self {
        Self { number: self.number(), text: Some(self.number().to_string()) }
    }

    fn version(&self) -> u16 {
        if self.text.is_none() { 1 } else { 2 }
    }

    fn upgrade(&mut self) {
        *self = Self { number: 0, text: Some(self.number().to_string()) };
    }
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct NumberUnwritten {
    #[serde(default, skip_serializing)]
    number: u32,
    text: Option<String>,
}

impl Form for NumberUnwritten {
    fn in_command(number: u32, _: u8) -> Self {
        Self { number: 0, text: Some(number.to_string()) }
    }

    fn number(&self) -> u32 {
        self.text.as_deref().map_or(self.number, parsed)
    }

    fn upgrade(&mut self) {
        *self = Self::in_command(self.number(), VERSION_2);
    }
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct Text {
    text: String,
}

impl Form for Text {
    fn in_command(number: u32, _: u8) -> Self {
        Self { text: number.to_string() }
    }

    fn number(&self) -> u32 {
        parsed(&self.text)
    }
}

fn parsed(text: &str) -> u32 {
    text.parse().expect("a number")
}
