/**
 * Balances stream leaders across the brokers of a cluster. The leader orders a stream's messages and does most of its
 * work, and one broker may lead every stream after a restart or failure.
 */
import type { ClusterView, Move, StreamView } from "./cluster_view.ts";

/**
 * Returns the leadership transfer that improves the balance most. Returns undefined if the leaders are balanced, or
 * while a stream is electing a leader or has a lagging replica.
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
