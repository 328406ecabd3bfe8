//! Snapshots with right checksums: cut into other chunks, or with wrong contents.

use prost::Message;

use super::*;
use crate::proto::state_record::Record;
use crate::proto::{SnapshotHeader, StateRecord};

struct Contents {
    header: SnapshotHeader,
    sections: Vec<(u8, Vec<StateRecord>)>,
    rest: Vec<u8>,
}

impl Contents {
    fn of(machine: &RouterStateMachine) -> Self {
        let header = SnapshotHeader::decode_length_delimited(&snapshot_of(machine)[16..]);
        let sections = machine.state().sections().map(|section| section.2.collect());
        Self {
            header: header.expect("behind the magic and the head of a chunk"),
            sections: (1..).zip(sections).collect(),
            rest: Vec::new(),
        }
    }

    fn in_chunks_of(&self, len: usize) -> Vec<u8> {
        let mut body = self.header.encode_length_delimited_to_vec();
        for (number, records) in &self.sections {
            body.push(*number);
            body.extend((records.len() as u64).to_le_bytes());
            body.extend(records.iter().flat_map(Message::encode_length_delimited_to_vec));
        }
        body.extend(&self.rest);
        let mut bytes = b"CNVRTST\x02".to_vec();
        for chunk in body.chunks(len).chain([&[][..]]) {
            bytes.extend((chunk.len() as u32).to_le_bytes());
            bytes.extend(crc32fast::hash(chunk).to_le_bytes());
            bytes.extend(chunk);
        }
        bytes.extend(crc32fast::hash(&body).to_le_bytes());
        bytes
    }
}

const CHUNK: usize = 256 << 10;

#[test]
fn a_snapshot_may_end_anywhere_in_a_chunk() {
    let with_config = |len| {
        machine_after(&[RouterCommand::CreatePipeline {
            pipeline_id: "p".into(),
            name: String::new(),
            config: vec![7; len],
        }])
    };

    // Without the magic, the heads of two chunks and the checksum.
    let others = snapshot_of(&with_config(CHUNK / 2)).len() - CHUNK / 2 - 28;
    for body in [CHUNK - 1, CHUNK, CHUNK + 1, 2 * CHUNK] {
        let (machine, mut target) = (with_config(body - others), RouterStateMachine::new());
        let bytes = snapshot_of(&machine);
        assert!(bytes == Contents::of(&machine).in_chunks_of(CHUNK), "{body}");
        target.restore(&mut &*bytes).expect("restores");
        assert!(target.state() == machine.state(), "{body}");
    }
}

#[test]
fn wrong_contents_are_refused_with_their_reason() {
    type Change = fn(&mut Contents);
    let changes: [(&str, Change); 9] = [
        ("feature level 4", |contents| contents.header.feature_level = 4),
        ("do not give the digest", |contents| contents.header.rejections += 1),
        ("sections are not in order", |contents| contents.sections[3].0 = 5),
        ("ends inside a section", |contents| contents.sections.truncate(7)),
        ("after its last section", |contents| contents.rest.push(0)),
        ("key order", |contents| contents.sections[1].1.extend_from_within(..)),
        ("key order", |contents| contents.sections[6].1.reverse()),
        ("wrong section", |contents| contents.sections[0].1 = std::mem::take(&mut contents.sections[1].1)),
        ("two owners", |contents| {
            if let Some(Record::Group(group)) = &mut contents.sections[3].1[0].record {
                group.members.extend_from_within(..);
            }
        }),
    ];

    let machine = machine_after(&samples()[..18]);
    for len in [1, CHUNK] {
        let mut target = RouterStateMachine::new();
        let good = Contents::of(&machine).in_chunks_of(len);
        target.restore(&mut &*good).expect("restores");

        for (why, change) in changes {
            let mut contents = Contents::of(&machine);
            change(&mut contents);
            let error = target.restore(&mut &*contents.in_chunks_of(len)).expect_err(why).to_string();
            assert!(error.contains(why), "{why}: {error}");
            assert_eq!(target.state(), machine.state());
        }
    }
}
