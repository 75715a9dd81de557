/** Questions to JetStream while one of its brokers is away. */

/** Any broker that is there answers within this time, unless much else is in front of the answer, ms */
const AGAIN_MS = 500;

/**
 * Asks again while there is no answer, and takes what comes first, be it a refusal. A broker that has just died is asked all the
 * same, for minutes, and never answers; and the next leader does not know what its predecessor was asked.
 * @param discard gets answers that come later
 */
export async function askedAgain<T>(ask: () => Promise<T>, discard: (late: T) => void = () => {}): Promise<T> {
  const first = Promise.withResolvers<T>();
  let isOver = false;
  const attempt = () => {
    ask().then((answer) => {
      if (isOver) return discard(answer);
      isOver = true;
      first.resolve(answer);
    }, (error) => {
      isOver = true;
      first.reject(error);
    });
  };
  const timer = setInterval(attempt, AGAIN_MS);
  attempt();
  try {
    return await first.promise;
  } finally {
    clearInterval(timer);
  }
}
