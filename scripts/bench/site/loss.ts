/** Divides the CPU time that a node uses beyond the application alone into idle work, reads and writes. */
import { type ByThreadKind, mapThreadKinds, THREAD_KINDS, type ThreadKind } from "./thread_meter.ts";

const MS_PER_SECOND = 1_000;

/** What an average node has done in a second of one load. */
export interface Usage {
  readonly cores: ByThreadKind;
  readonly reads: number;
  /** The writes of the whole cluster, each of which every node applies. */
  readonly writes: number;
  /** The cores that the application alone would have needed for the node's requests. */
  readonly aloneCores: number;
}

/** The losses are shares of the node's CPU time under the mixed load. */
export interface Loss {
  readonly idleLoss: number;
  readonly readLoss: number;
  readonly writeLoss: number;
  readonly totalLoss: number;
  /** In milliseconds. */
  readonly readCpuTime: number;
  readonly writeCpuTime: number;
}

export type LossRow = ThreadKind | "Total";

export function averageUsage(rounds: readonly Usage[]): Usage {
  const average = (select: (usage: Usage) => number) =>
    rounds.reduce((sum, usage) => sum + select(usage), 0) / rounds.length;
  return {
    cores: mapThreadKinds((kind) => average(({ cores }) => cores[kind])),
    reads: average(({ reads }) => reads),
    writes: average(({ writes }) => writes),
    aloneCores: average(({ aloneCores }) => aloneCores),
  };
}

/** Writes are charged with whatever the idle work and the reads do not explain. */
export function divideLoss(atRest: ByThreadKind, readOnly: Usage, mixed: Usage): Map<LossRow, Loss> {
  // The same work can cost more at rest, when each wake-up finds the processor asleep.
  const idleCores = mapThreadKinds((kind) => Math.min(atRest[kind], Math.max(0, computeExcessCores(readOnly, [kind]))));
  const allCores = sumCores(mixed.cores, THREAD_KINDS);
  const divide = (kinds: readonly ThreadKind[]): Loss => {
    const idle = sumCores(idleCores, kinds);
    const secondsPerRead = (computeExcessCores(readOnly, kinds) - idle) / readOnly.reads;
    const total = computeExcessCores(mixed, kinds);
    const reading = secondsPerRead * mixed.reads;
    const writing = total - idle - reading;
    return {
      idleLoss: idle / allCores,
      readLoss: reading / allCores,
      writeLoss: writing / allCores,
      totalLoss: total / allCores,
      readCpuTime: secondsPerRead * MS_PER_SECOND,
      writeCpuTime: writing / mixed.writes * MS_PER_SECOND,
    };
  };
  return new Map<LossRow, Loss>(THREAD_KINDS.map((kind) => [kind, divide([kind])])).set("Total", divide(THREAD_KINDS));
}

function sumCores(cores: ByThreadKind, kinds: readonly ThreadKind[]): number {
  return kinds.reduce((sum, kind) => sum + cores[kind], 0);
}

function computeExcessCores({ cores, aloneCores }: Usage, kinds: readonly ThreadKind[]): number {
  return sumCores(cores, kinds) - (kinds.includes("Application") ? aloneCores : 0);
}
