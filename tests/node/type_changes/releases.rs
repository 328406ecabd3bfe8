//! Five releases of a service, which follows all recipes of `docs/guide/upgrading.md` side by side.
//!
//! Every form is at once a part of the state, of a command, of a response, of a query, of its answer and of a watched
//! value. So the recipes need one type of node for each release, and not for each of their steps.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;

use conveyor_raft::state_machine::{Cause, Changes, RecordVisitor, encode_value};
use conveyor_raft::{ApplyContext, InMemory, NodeId, SerdeStateMachine};
use serde::{Deserialize, Serialize};

use super::forms::*;

/// Defines a struct with a form of each recipe. Its number is 0 unless all agree.
macro_rules! all_of {
    ($name:ident $(<$release:ident>)? { $($recipe:ident: $form:ty),* }) => {
        #[derive(Clone, Debug, Serialize, Deserialize)]
        #[serde(bound = "")]
        pub(super) struct $name $(<$release: Release>)? {
            $(pub(super) $recipe: $form),*
        }

        impl $(<$release: Release>)? Form for $name $(<$release>)? {
            fn in_command(number: u32, settled: u8) -> Self {
                Self { $($recipe: Form::in_command(number, settled)),* }
            }

            fn number(&self) -> u32 {
                let numbers = [$(self.$recipe.number()),*];
                if numbers.iter().all(|number| *number == numbers[0]) { numbers[0] } else { 0 }
            }

            fn in_query(number: u32, settled: u8) -> Self {
                Self { $($recipe: Form::in_query(number, settled)),* }
            }

            fn in_reply(&self) -> Self {
                Self { $($recipe: self.$recipe.in_reply()),* }
            }

            fn version(&self) -> u16 {
                1 $(.max(self.$recipe.version()))*
            }

            fn upgrade(&mut self) {
                $(self.$recipe.upgrade();)*
            }
        }
    };
}

/// Turns each column of the table into a [`Release`].
macro_rules! releases {
    (
        versions: $v0:expr, $v1:expr, $v2:expr, $v3:expr, $v4:expr;
        add_field: $a0:ty, $a1:ty, $a2:ty, $a3:ty, $a4:ty;
        $($recipe:ident: $f0:ty, $f1:ty, $f2:ty, $f3:ty, $f4:ty;)*
    ) => {
        releases!(Release0, 0, $v0, $a0, { $($recipe: $f0),* });
        releases!(Release1, 1, $v1, $a1, { $($recipe: $f1),* });
        releases!(Release2, 2, $v2, $a2, { $($recipe: $f2),* });
        releases!(Release3, 3, $v3, $a3, { $($recipe: $f3),* });
        releases!(Release4, 4, $v4, $a4, { $($recipe: $f4),* });
    };
    ($name:ident, $number:expr, $versions:expr, $add_field:ty, $forms:tt) => {
        all_of!($name $forms);

        impl Release for $name {
            const NUMBER: u8 = $number;
            const VERSIONS: RangeInclusive<u16> = $versions;
            type AddField = $add_field;
        }
    };
}

// Only the steps that need a new version are in the release that has one.
releases! {
    versions:       1..=1,       1..=1,            1..=2,          2..=2,           2..=2;
    add_field:      Struct,      Struct,           FieldAdded,     FieldAdded,      FieldAdded;
    add_option:     Struct,      OptionAdded,      OptionAdded,    OptionAdded,     OptionAdded;
    add_variant:    Enum,        Enum,             VariantAdded,   VariantAdded,    VariantAdded;
    rename_field:   Struct,      FieldKeepsName,   FieldRenamed,   FieldRenamed,    FieldRenamed;
    rename_variant: Enum,        VariantKeepsName, VariantRenamed, VariantRenamed,  VariantRenamed;
    remove_field:   NoteUsed,    NoteUsed,         NoteUnused,     NoteUnwritten,   Struct;
    remove_enum:    LevelUnused, LevelUnused,      LevelUnwritten, Struct,          Struct;
    remove_variant: RareUsed,    RareUsed,         RareUnused,     Enum,            Enum;
    widen_type:     Struct,      Widened,          Widened,        Widened,         Widened;
    change_type:    Struct,      Struct,           TextAdded,      NumberUnwritten, Text;
}

/// A release, which is also its type of query.
pub(super) trait Release: Form {
    const NUMBER: u8;
    const VERSIONS: RangeInclusive<u16>;
    /// A query cannot have this form, since its new field is no `Option`.
    type AddField: Form;
}

all_of!(Record<R> { forms: R, add_field: R::AddField });

/// Stores each command under its number, and replies with what it has stored.
#[derive(Clone, Serialize, Deserialize)]
#[serde(bound = "")]
pub(super) struct Service<R: Release> {
    records: BTreeMap<u32, Record<R>>,
    version: u16,
}

pub(super) type Program<R> = InMemory<Service<R>>;

pub(super) fn program<R: Release>(_: NodeId) -> Program<R> {
    InMemory::new(Service { records: BTreeMap::new(), version: 1 })
}

impl<R: Release> Service<R> {
    pub(super) fn numbers(&self) -> Vec<u32> {
        self.records.values().map(Form::number).collect()
    }

    pub(super) fn answer(&self, query: &R) -> Option<Record<R>> {
        self.records.get(&query.number()).map(Form::in_reply)
    }
}

pub(super) fn key(number: u32) -> String {
    format!("/{number:04}")
}

impl<R: Release> SerdeStateMachine for Service<R> {
    type Command = Record<R>;
    type Response = Record<R>;

    const VERSIONS: RangeInclusive<u16> = R::VERSIONS;
    const TELLS_CHANGES: bool = true;

    fn command_version(command: &Record<R>) -> u16 {
        command.version()
    }

    fn upgrade(&mut self, _: &ApplyContext, version: u16, changes: &mut Changes) {
        self.version = version;
        for (number, record) in &mut self.records {
            record.upgrade();
            changes.put(Cause::Command, key(*number), encode_value(&record.in_reply()));
        }
    }

    fn apply(&mut self, _: &ApplyContext, mut record: Record<R>) -> Record<R> {
        if self.version >= 2 {
            record.upgrade();
        }
        let reply = record.in_reply();
        self.records.insert(record.number(), record);
        reply
    }

    fn apply_and_tell(&mut self, context: &ApplyContext, record: Record<R>, changes: &mut Changes) -> Record<R> {
        let reply = self.apply(context, record);
        changes.put(Cause::Command, key(reply.number()), encode_value(&reply));
        reply
    }

    fn scan(&self, prefix: &str, after: Option<&str>, visit: &mut RecordVisitor<'_>) {
        for (number, record) in &self.records {
            let key = key(*number);
            let is_wanted = key.starts_with(prefix) && after.is_none_or(|after| key.as_str() > after);
            if is_wanted && !visit(&key, &mut encode_value(&record.in_reply())) {
                break;
            }
        }
    }
}
