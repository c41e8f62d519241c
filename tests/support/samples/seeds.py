"""Where tests that draw begin: the same in each ordinary run, elsewhere in each batch of a long run."""

import os

SEED = int(os.environ.get("ZKCOORD_SEED", "0"))
