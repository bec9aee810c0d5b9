//! The dashboard's announcements: the operators' message and the reservations.

use gpun_compat::{text::hostlist, why::FAR_S};
use gpun_core::{
    authz::{Call, Viewer},
    reservation::ReservationFlag,
};
use serde::Serialize;

use super::{Json, JsonResult, LoggedIn, campus::foreseeable_s};
use crate::log::propose::clock_now;

/// The answer to `GET notices`.
#[derive(Serialize)]
#[cfg_attr(test, derive(ts_rs::TS))]
pub(super) struct Notices<'a> {
    pub now: u64,
    /// The text of `gpun announce`.
    pub message: Option<&'a str>,
    /// The one that begins first is first.
    pub reservations: Vec<Reservation<'a>>,
}

#[derive(Serialize)]
#[cfg_attr(test, derive(ts_rs::TS))]
pub(super) struct Reservation<'a> {
    pub name: &'a str,
    pub is_maintenance: bool,
    /// A host list, such as `n[1-2]`.
    pub nodes: String,
    pub start: u64,
    /// This is null if the end is not in the foreseeable future.
    pub end: Option<u64>,
}

pub(super) async fn show(request: LoggedIn) -> JsonResult {
    let browser = request.permit(Call::UseDashboard)?;
    let state = browser.service.view();
    let viewer = Viewer::new(&state, &browser.caller);
    let now = clock_now();
    let mut reservations = Vec::new();
    for reservation in state.reservations() {
        if viewer.sees_reservation(reservation) && reservation.overlaps(now, Some(now.plus_s(FAR_S))) {
            reservations.push(Reservation {
                name: &reservation.name,
                is_maintenance: reservation.has(ReservationFlag::Maint),
                nodes: hostlist::compress(&reservation.nodes),
                start: reservation.start.as_s(),
                end: foreseeable_s(reservation.end, now),
            });
        }
    }
    reservations.sort_by_key(|reservation| reservation.start);
    Ok(Json::of(&Notices { now: now.as_s(), message: state.machines().announcement(), reservations }))
}
