//! A store as a [`StateMachine`].

use std::io::{self, Read};
use std::ops::RangeInclusive;
use std::sync::Arc;

use super::{DiskStateMachine, FrozenView, OnDisk, PROGRESS, Store, StoreControl};
use crate::state_machine::{
    ApplyContext, Changes, CommandError, Frozen, Internals, RecordVisitor, RestoreError, StateMachine,
};
use crate::types::Micros;

impl<D: DiskStateMachine> StateMachine for OnDisk<D> {
    type Command = D::Command;
    type Response = D::Response;
    type View = D::View;

    const TELLS_CHANGES: bool = D::TELLS_CHANGES;
    const VERSIONS: RangeInclusive<u16> = D::VERSIONS;

    const INTERNALS: Internals<Self> = Internals {
        on_disk: true,
        shares_views: D::SHARES_VIEWS,
        keeps_view_during_import: D::KEEPS_VIEW_DURING_IMPORT,
        import_needs_room: D::IMPORT_NEEDS_ROOM,
        disk_store: |machine| Some(machine),
        try_scan: D::scan,
        open_view: Self::open_view,
        ..Internals::PLAIN
    };

    fn command_version(command: &D::Command) -> u16 {
        D::command_version(command)
    }

    fn upgrade(&mut self, context: &ApplyContext, version: u16, changes: &mut Changes) {
        if let Some(command) = D::upgrade(version) {
            self.apply_and_tell(context, command, changes);
        }
    }

    fn encode(command: &D::Command, out: &mut Vec<u8>) -> Result<(), CommandError> {
        D::encode(command, out)
    }

    fn decode(payload: &[u8]) -> Result<D::Command, CommandError> {
        D::decode(payload)
    }

    fn encode_response(response: &D::Response) -> Option<Vec<u8>> {
        D::encode_response(response)
    }

    fn decode_response(bytes: &[u8]) -> Option<D::Response> {
        D::decode_response(bytes)
    }

    fn apply(&mut self, context: &ApplyContext, command: D::Command) -> D::Response {
        self.apply_and_tell(context, command, &mut Changes::disabled())
    }

    fn apply_and_tell(&mut self, context: &ApplyContext, command: D::Command, changes: &mut Changes) -> D::Response {
        let mut command = Some(command);
        let mut response = None;
        let done = self.transact(&mut |apply| {
            response = command.take().map(|command| apply(context, command, changes)).transpose()?;
            Ok(vec![(PROGRESS, Some(Vec::new()))])
        });
        done.expect("the store works");
        response.expect("the batch has run")
    }

    fn begin_term(&mut self, context: &ApplyContext) {
        self.begin_term_and_tell(context, &mut Changes::disabled());
    }

    fn begin_term_and_tell(&mut self, context: &ApplyContext, changes: &mut Changes) {
        if let Some(command) = D::begin_term() {
            self.apply_and_tell(context, command, changes);
        }
    }

    fn due(&self, time_us: Micros) -> Option<D::Command> {
        self.due_command(time_us).expect("the store works")
    }

    fn scan(view: &D::View, prefix: &str, after: Option<&str>, visit: &mut RecordVisitor<'_>) {
        if D::TELLS_CHANGES {
            D::scan(view, prefix, after, visit).expect("the store works");
        }
    }

    fn view(&self) -> Arc<D::View> {
        self.open_view().expect("the store works")
    }

    fn freeze(&self) -> Box<dyn Frozen> {
        Box::new(FrozenView::<D>(self.open_view()))
    }

    fn restore(&mut self, reader: &mut dyn Read) -> Result<(), RestoreError> {
        Ok(self.import(reader).inspect_err(|_| self.close()).map_err(io::Error::other)?)
    }

    fn digest(&self) -> u128 {
        self.digest
    }
}
