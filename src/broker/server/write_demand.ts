/** Finds the broker that should lead a cluster which spans regions, from where its visitors have recently written. */
import { sum } from "../../core/numbers.ts";
import type { WriteReport } from "../../wire/write_report.ts";
import { isDistant, type RoundTrips } from "./distances.ts";

/** A broker must have been no worse in each period, so that alternating bursts do not move the leaders. */
const PERIOD_MS = 12_000;
const PERIODS = 3;
export const DEMAND_WINDOW_MS = PERIODS * PERIOD_MS;
/** A move must save this share of the writes' time, and this many standard deviations of an even load's saving. */
const MIN_SAVED_SHARE = 0.08;
const MIN_DEVIATIONS = 3;

/** The round trips of each broker. */
export type Distances = ReadonlyMap<string, RoundTrips>;

type TimedReport = WriteReport & { readonly at: number };

export class WriteDemand {
  private reports: TimedReport[] = [];

  record(report: WriteReport, now: number): void {
    this.reports = [...this.listRecent(now), { ...report, at: now }];
  }

  hasWrites(now: number): boolean {
    return this.listRecent(now).length > 0;
  }

  /** Returns the broker that would have confirmed the recent writes soonest, if it is clearly better than `current`. */
  chooseLeader(current: string, distances: Distances, now: number): string | undefined {
    const reports = this.listRecent(now);
    const computeTotalMs = (leader: string) =>
      sum(reports.map(({ server, count }) => count * estimateWriteMs(distances, server, leader)));
    const candidates = [...new Set(reports.map(({ server }) => server))];
    return candidates.toSorted((a, b) => computeTotalMs(a) - computeTotalMs(b)).find((candidate) => {
      const savings = reports.map(({ server, count, at }) => ({
        count,
        period: Math.floor((now - at) / PERIOD_MS),
        savedMs: estimateWriteMs(distances, server, current) - estimateWriteMs(distances, server, candidate),
      }));
      const addUp = (some: typeof savings) => sum(some.map(({ count, savedMs }) => count * savedMs));
      const periods = [...Map.groupBy(savings, ({ period }) => period).values()];
      const deviationMs = Math.sqrt(sum(savings.map(({ count, savedMs }) => count * savedMs ** 2)));
      return periods.length === PERIODS && periods.every((period) => addUp(period) >= 0) &&
        addUp(savings) > Math.max(MIN_SAVED_SHARE * computeTotalMs(current), MIN_DEVIATIONS * deviationMs);
    });
  }

  private listRecent(now: number): TimedReport[] {
    return this.reports.filter(({ at }) => now - at < DEMAND_WINDOW_MS);
  }
}

/** A write must reach the leader, and the leader a majority. An unknown round trip yields NaN, which moves nothing. */
function estimateWriteMs(distances: Distances, origin: string, leader: string): number {
  const getRoundTripMs = (server: string) => {
    const roundTripMs = server === leader ? 0 : distances.get(leader)?.get(server) ?? NaN;
    return Number.isNaN(roundTripMs) || isDistant(roundTripMs) ? roundTripMs : 0;
  };
  const toBrokers = Array.from(distances.keys(), getRoundTripMs).sort((a, b) => a - b);
  if (toBrokers.some(Number.isNaN)) return NaN;
  return getRoundTripMs(origin) + toBrokers[Math.floor(toBrokers.length / 2)]!;
}
