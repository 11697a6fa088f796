"""Entry point of the supervisor process. Its only argument is a JSON object with the arguments of `parent.main`."""

import json
import sys
from pathlib import Path
from types import ModuleType

# Stub the parent packages, whose __init__ modules import SQLAlchemy and click.
for name, depth in (("sqlalchemy_brooq", 2), ("sqlalchemy_brooq.cli", 1)):
    if name not in sys.modules:
        package = sys.modules[name] = ModuleType(name)
        package.__path__ = [str(Path(__file__).parents[depth])]

if __name__ == "__main__":
    from sqlalchemy_brooq.cli.supervisor.parent import main

    sys.exit(main(**json.loads(sys.argv[1])))
