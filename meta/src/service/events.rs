//! Which events a caller sees.

use cairn_api::v1::{Event, ListEventsRequest, ListEventsResponse};

use super::convert::{page, to_event};
use super::driver::World;
use crate::state::access::{Access, Rpc};
use crate::state::events;

pub(super) fn list_events(world: &World<'_>, access: &Access, request: &ListEventsRequest) -> ListEventsResponse {
    let limit = page(request.limit);
    let of_volume = |event: &events::Event| request.volume.is_empty() || event.name == request.volume;
    let of_caller = |event: &events::Event| {
        // The owner of the cluster key calls as `NAME@cluster-key`.
        let is_meant = |name: &str| name == request.by || name.split('@').next() == Some(&request.by);
        request.by.is_empty() || event.by.as_ref().is_some_and(|by| is_meant(&by.name))
    };
    let sees_cluster = access.check(Rpc::ListNodes).is_ok();
    let is_visible = |event: &events::Event| match event.volume {
        Some(id) => access.reaches(Rpc::ListEvents, &event.tenant, world.repairs(access, id)),
        None => sees_cluster,
    };
    let state = world.state;
    let mut found = state
        .events_after(request.after)
        .filter(|(_, event)| of_volume(event) && of_caller(event) && is_visible(event));
    let (events, more) = if request.newest {
        let mut events: Vec<Event> = found.rev().take(limit).map(|(id, event)| to_event(id, event)).collect();
        events.reverse();
        (events, false)
    } else {
        let page = found.by_ref().take(limit);
        let events = page.map(|(id, event)| to_event(id, event)).collect();
        (events, found.next().is_some())
    };
    ListEventsResponse {
        events,
        more,
        first_id: state.events().next().map_or(0, |(id, _)| id),
        last_id: state.last_event(),
    }
}
