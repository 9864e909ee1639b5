"""Generates text with a language model whose weights are sharded over the ranks.

    horarun -np 2 python examples/16_tensor_parallel.py
    horarun -np 3 python examples/16_tensor_parallel.py --prompt "What is an allreduce?"

The only hora-specific line is init_process_group("hora"). Transformers shards each layer and
combines the partial results with an allreduce, so every rank generates the same tokens as a single
process. The example needs Transformers 5.27 or newer and Accelerate, and downloads 270 MB.
"""

import argparse
import time

import torch
import torch.distributed as dist
from transformers import AutoModelForCausalLM, AutoTokenizer, PreTrainedModel
from transformers.distributed import DistributedConfig

MODEL = "HuggingFaceTB/SmolLM2-135M-Instruct"
# The default plan needs a number of ranks that divides the model's 3 key-value heads. These rules
# accept any number: they shard whole heads if that is possible, and replicate the heads otherwise.
ATTENTION_PLAN = {
    "model.layers.*.self_attn.q_proj": "unit_colwise",
    "model.layers.*.self_attn.k_proj": "unit_colwise",
    "model.layers.*.self_attn.v_proj": "unit_colwise",
    "model.layers.*.self_attn.o_proj": "unit_rowwise",
}


def load_model() -> PreTrainedModel:
    """Loads this rank's shard of the model."""
    config = DistributedConfig(tp_size=dist.get_world_size(), tp_plan=ATTENTION_PLAN)
    return AutoModelForCausalLM.from_pretrained(
        MODEL, dtype=torch.float32, distributed_config=config
    )


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--prompt", default="What is the capital of France?")
    parser.add_argument("--max-new-tokens", type=int, default=32)
    args = parser.parse_args()

    dist.init_process_group("hora")
    model = load_model()
    tokenizer = AutoTokenizer.from_pretrained(MODEL)
    inputs = tokenizer.apply_chat_template(
        [{"role": "user", "content": args.prompt}],
        add_generation_prompt=True,
        return_dict=True,
        return_tensors="pt",
    )
    start = time.perf_counter()
    # Sampling would need the same seed on every rank.
    output = model.generate(**inputs, max_new_tokens=args.max_new_tokens, do_sample=False)
    seconds = time.perf_counter() - start
    tokens = output[0, inputs["input_ids"].shape[1] :]
    if dist.get_rank() == 0:
        print(tokenizer.decode(tokens, skip_special_tokens=True))
        print(f"{len(tokens)} tokens in {seconds:.2f} s on {dist.get_world_size()} ranks")
    dist.destroy_process_group()


if __name__ == "__main__":
    main()
