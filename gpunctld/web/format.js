// Numbers and times as text.

const DAY = new Intl.DateTimeFormat("en-GB", { day: "numeric", month: "short" });
const CLOCK = new Intl.DateTimeFormat("en-GB", { timeStyle: "short" });
const NUMBER = new Intl.NumberFormat("en", { maximumFractionDigits: 1 });

export const NONE = "–";

/** @param {number} value */
export const number = (value) => NUMBER.format(value);

/** @param {number} value @param {string} noun */
export const count = (value, noun) => `${number(value)} ${noun}${value === 1 ? "" : "s"}`;

/** @param {number} bytes */
export function size(bytes) {
  const units = ["B", "KiB", "MiB", "GiB", "TiB"];
  const power = Math.min(units.length - 1, Math.floor(Math.log2(bytes || 1) / 10));
  return `${number(bytes / 1024 ** power)} ${units[power]}`;
}

/** @param {number} seconds since 1970 */
export const clock = (seconds) => CLOCK.format(seconds * 1000);

/** The time of day, with the date unless it is today. @param {number | null} seconds since 1970 */
export function time(seconds) {
  if (seconds === null) return NONE;
  const date = new Date(seconds * 1000);
  return date.toDateString() === new Date().toDateString() ? clock(seconds) : `${DAY.format(date)} ${clock(seconds)}`;
}

/** Replaces words such as 2026-05-03T14:05:09, which are in UTC, by the reader's time. @param {string} text */
export function withLocalTimes(text) {
  return text.replace(/(?<= )\d{4}-\d\d-\d\dT\d\d:\d\d:\d\d\b/g, (word) => {
    const ms = Date.parse(`${word}Z`);
    return Number.isNaN(ms) ? word : time(ms / 1000);
  });
}

/** @param {number} seconds */
export function duration(seconds) {
  const minutes = Math.floor(seconds / 60);
  const hours = Math.floor(minutes / 60);
  /** @param {number} rest @param {string} unit */
  const unlessZero = (rest, unit) => (rest > 0 ? ` ${rest} ${unit}` : "");
  if (hours >= 24) return `${Math.floor(hours / 24)} d${unlessZero(hours % 24, "h")}`;
  if (hours > 0) return `${hours} h${unlessZero(minutes % 60, "min")}`;
  return minutes > 0 ? `${minutes} min` : `${Math.max(0, Math.floor(seconds))} s`;
}
