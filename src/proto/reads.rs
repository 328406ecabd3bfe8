//! Common fields of read requests and their responses, for clients and servers.

use prost::{Message, Name};

use super::*;

/// A request with read options.
pub trait ReadRequest: Message + Name + Clone + Default + 'static {
    /// The response to this request.
    type Answer: ReadAnswer;

    /// The read options.
    fn read(&mut self) -> &mut Option<ReadOptions>;
}

/// A response with the entry that it reflects.
pub trait ReadAnswer: Message + Default + 'static {
    /// The entry.
    fn at(&mut self) -> &mut Option<ReadAt>;
}

/// A request for a page of a list.
pub trait ListRequest: ReadRequest<Answer: ListAnswer> {
    /// The requested page.
    fn page(&mut self) -> &mut Option<PageRequest>;
}

/// A page of a list.
pub trait ListAnswer: ReadAnswer {
    /// The token of the next page; empty after the last.
    fn next_page_token(&mut self) -> &mut String;

    /// Appends the records of the next page.
    fn append(&mut self, next: Self);
}

macro_rules! reads {
    ($($request:ident => $answer:ident;)*) => {$(
        impl ReadRequest for $request {
            type Answer = $answer;

            fn read(&mut self) -> &mut Option<ReadOptions> {
                &mut self.read
            }
        }

        impl ReadAnswer for $answer {
            fn at(&mut self) -> &mut Option<ReadAt> {
                &mut self.at
            }
        }
    )*};
}

macro_rules! lists {
    ($($request:ident => $answer:ident: $($records:ident),+;)*) => {
        reads! { $($request => $answer;)* }
        $(
            impl ListRequest for $request {
                fn page(&mut self) -> &mut Option<PageRequest> {
                    &mut self.page
                }
            }

            impl ListAnswer for $answer {
                fn next_page_token(&mut self) -> &mut String {
                    &mut self.next_page_token
                }

                fn append(&mut self, mut next: Self) {
                    $(self.$records.append(&mut next.$records);)+
                    self.next_page_token = next.next_page_token;
                }
            }
        )*
    };
}

reads! {
    GetServiceRequest => GetServiceResponse;
    GetPipelineRequest => GetPipelineResponse;
    GetSidecarRequest => GetSidecarResponse;
    GetGroupRequest => GetGroupResponse;
    PartitionOwnerRequest => PartitionOwnerResponse;
    GetServiceCheckpointRequest => GetServiceCheckpointResponse;
}

lists! {
    ListServicesRequest => ListServicesResponse: services;
    ListPipelinesRequest => ListPipelinesResponse: pipelines;
    ListSidecarsRequest => ListSidecarsResponse: sidecars;
    GetAssignmentsRequest => GetAssignmentsResponse: assignments;
    LocateServiceRequest => LocateServiceResponse: locations;
    ListGroupsRequest => ListGroupsResponse: groups;
    GetSourceOffsetsRequest => GetSourceOffsetsResponse: offsets;
    GetGroupOffsetsRequest => GetGroupOffsetsResponse: offsets;
    GetWatermarksRequest => GetWatermarksResponse: watermarks;
    GetPipelineCheckpointsRequest => GetPipelineCheckpointsResponse:
        checkpoints, source_offsets, watermarks;
}
