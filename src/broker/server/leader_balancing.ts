/**
 * Spreads the leaders of streams over the brokers of a cluster. Whoever leads a stream orders its messages, and does most of
 * the work for it; after a restart or a failure one broker may lead them all.
 */
import type { ClusterView, Move, StreamView } from "./cluster_view.ts";

/**
 * @returns the next step towards brokers that lead equally many; undefined when there is none, or while somebody is elected or
 * catches up: that comes first
 */
export function nextMove({ running, streams }: ClusterView): Move | undefined {
  const spread = streams.filter(({ replicas }) => Object.keys(replicas).length > 1);
  const isBusy = ({ leader, replicas }: StreamView) =>
    leader === undefined || Object.values(replicas).includes("behind");
  if (spread.some(isBusy)) return undefined;
  const leads = new Map(running.map((name) => [name, 0]));
  for (const { leader } of spread) leads.set(leader!, leads.get(leader!)! + 1);
  const moves = spread.flatMap(({ name, leader, replicas }) =>
    running.filter((other) => replicas[other] === "current")
      .map((to) => ({ stream: name, to, gain: leads.get(leader!)! - leads.get(to)! }))
  );
  const [best] = moves.sort((a, b) => b.gain - a.gain);
  return best === undefined || best.gain < 2 ? undefined : { stream: best.stream, to: best.to };
}
