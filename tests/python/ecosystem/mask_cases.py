"""The recipes of the guide to load balancing, with tiny models. The test runs this on two ranks."""

from __future__ import annotations

import math
import re
from functools import partial
from pathlib import Path

import hora.torch as hvd
import pytest
import torch
import transformers
from torch.nn import functional
from transformers.modeling_outputs import CausalLMOutput
from transformers.models.mixtral.modeling_mixtral import load_balancing_loss_func

GUIDE = (Path(__file__).parents[3] / "docs/guides/balancing.md").read_text()
# The options of each task, and the code of its result if the guide has any.
RECIPES = {
    task: (options, result)
    for task, options, result in re.findall(
        r"^\| ([\w ]+) \| `(mask=[^`]+)` \| (?:`([^`]+)`)?", GUIDE, re.MULTILINE
    )
}
LENGTHS = torch.tensor([90, 12, 30, 55, 9, 21, 70, 17])
OTHER_LENGTHS = torch.tensor([10, 60, 35, 8, 95, 21, 14, 40])
SIZES = {
    "vocab_size": 20,
    "hidden_size": 8,
    "intermediate_size": 8,
    "num_hidden_layers": 1,
    "num_attention_heads": 2,
}


@pytest.fixture(autouse=True)
def seed():
    hvd.init()
    hvd.set_seed(0)


def is_label(batch):
    return batch["labels"] != -100


def texts(lengths):
    mask = (torch.arange(100) < lengths[..., None]).long()
    return {"input_ids": torch.randint(2, 20, mask.shape) * mask, "attention_mask": mask}


def with_types(batch):
    return batch | {"token_type_ids": batch["input_ids"] % 2}


def labels_of(batch):
    return batch["input_ids"].masked_fill(batch["attention_mask"] == 0, -100)


def pairs(first, second):
    both = (first, texts(LENGTHS)), (second, texts(OTHER_LENGTHS))
    keys = ("ids", "input_ids"), ("mask", "attention_mask")
    return {f"{name}_{short}": each[key] for name, each in both for short, key in keys}


def bert(kind, **options):
    return kind(transformers.BertConfig(**SIZES, initializer_range=0.5, **options))


def llama():
    return transformers.LlamaForCausalLM(transformers.LlamaConfig(**SIZES, initializer_range=0.5))


def classification():
    return bert(transformers.BertForSequenceClassification), with_types(texts(LENGTHS)), None


def causal_model():
    batch = texts(LENGTHS)
    return llama(), batch | {"labels": labels_of(batch)}, None


def token_classification():
    batch = with_types(texts(LENGTHS))
    labels = labels_of(batch).masked_fill(batch["input_ids"] < 6, -100)  # as for parts of words
    model = bert(transformers.BertForTokenClassification, num_labels=20)
    return model, batch | {"labels": labels}, None


def multiple_choice():
    lengths = torch.stack([LENGTHS, LENGTHS + 4, LENGTHS - 3], 1)
    return bert(transformers.BertForMultipleChoice), with_types(texts(lengths)), None


def translation():
    sizes = {"d_model": 8, "d_kv": 4, "d_ff": 8, "num_layers": 1, "num_heads": 2}
    config = transformers.T5Config(vocab_size=20, decoder_start_token_id=0, **sizes)
    model, labels = transformers.T5ForConditionalGeneration(config), labels_of(texts(OTHER_LENGTHS))
    shifted = model.prepare_decoder_input_ids_from_labels(labels)
    return model, texts(LENGTHS) | {"labels": labels, "decoder_input_ids": shifted}, None


def preference_pairs():
    def log_probability(batch, name):
        ids, mask = batch[f"{name}_ids"], batch[f"{name}_mask"]
        scores = model(ids, mask).logits[:, :-1].log_softmax(2)
        return (scores.gather(2, ids[:, 1:, None]).squeeze(2) * mask[:, 1:]).sum(1)

    def function(batch):
        return torch.stack([log_probability(batch, x) for x in ("chosen", "rejected")], 1)

    model = llama()
    return model, pairs("chosen", "rejected"), function


def sentence_embeddings():
    def embed(batch, name):
        mask = batch[f"{name}_mask"]
        states = model(batch[f"{name}_ids"], mask).last_hidden_state
        return (states * mask[..., None]).sum(1) / mask.sum(1, keepdim=True)

    def function(batch):
        return torch.stack([embed(batch, x) for x in ("query", "document")], 1)

    model = bert(transformers.BertModel)
    return model, pairs("query", "document"), function


def speech(norm="layer"):
    config = transformers.Wav2Vec2Config(
        **SIZES,
        conv_dim=[4] * 7,
        num_conv_pos_embeddings=4,
        num_conv_pos_embedding_groups=2,
        feat_extract_norm=norm,
        do_stable_layer_norm=norm == "layer",
        ctc_loss_reduction="sum",
        initializer_range=0.5,
    )
    mask = (torch.arange(32000) < LENGTHS[:, None] * 317).long()
    batch = {
        "input_values": torch.randn(mask.shape, dtype=torch.float64) * mask,
        "attention_mask": mask,
        "labels": labels_of(texts(LENGTHS // 4)),
    }
    return transformers.Wav2Vec2ForCTC(config), batch, None


def recipe(task, model, function=None):
    """Returns the function of a task in the guide, and the same with its options."""
    options, result = RECIPES[task]
    names = {"hvd": hvd, "model": model, "is_label": is_label}
    function = function or eval(f"lambda batch: {result}", names)
    return function, eval(f"hvd.data_parallel({options})", names)(function)


def check(model, batch, function, divided):
    """Compares a result and its gradients with one process, and checks that padding is removed."""
    sizes = []

    def count(_module, args, kwargs):
        first = args[0] if args else kwargs.get("input_values", kwargs.get("input_ids"))
        sizes.append(first.numel())

    def observe(call):
        sizes.clear()
        result = call(batch)
        factors = torch.arange(result.numel()).cos().view(result.shape)
        loss = (result * factors).sum()
        return result, torch.autograd.grad(loss, list(model.parameters()), allow_unused=True)

    model.double().eval().register_forward_pre_hook(count, with_kwargs=True)
    expected = observe(function)
    whole = sum(sizes)
    # Some models compute their loss, their norms or their softmax in float32.
    torch.testing.assert_close(observe(divided), expected, rtol=1e-4, atol=1e-4)
    assert sum(hvd.allgather_object(sum(sizes))) < 0.7 * whole


def test_guide_has_all_recipes():
    assert len(RECIPES) == 8


@pytest.mark.parametrize("task", RECIPES)
def test_recipe_has_the_result_and_the_gradients_of_one_process(task):
    model, batch, function = globals()[task.lower().replace(" ", "_")]()
    check(model, batch, *recipe(task, model, function))


def test_translation_of_the_guide_has_the_loss_of_one_process():
    model, batch, _ = translation()
    del batch["decoder_input_ids"]
    names = {"hvd": hvd, "translator": model}
    exec(re.search(r"```python\n(def is_label.*?)```", GUIDE, re.DOTALL)[1], names)
    check(model, batch, lambda batch: model(**batch).loss, names["translation_loss"])


def test_packed_rows_of_the_guide_have_the_loss_of_the_padded_batch():
    model, batch, _ = causal_model()
    names = {"hvd": hvd, "language_model": model}
    exec(re.search(r"```python\n([^`]*def packed_loss.*?)\n\n\n", GUIDE, re.DOTALL)[1], names)
    check(model, batch, lambda batch: model(**batch).loss, names["packed_loss"])


def test_mask_of_the_source_does_not_cut_the_labels_of_the_target():
    model, batch, _ = translation()
    with pytest.raises(hvd.UsageError, match=r"batch\['labels'\] has both -100 and other values"):
        recipe("Causal model", model)[1](batch)


def test_model_output_may_have_only_a_combined_loss():
    model, batch, _ = causal_model()
    function, _ = recipe("Causal model", model)
    divided = hvd.data_parallel(
        lambda batch: CausalLMOutput(loss=function(batch)),
        mask="attention_mask",
        padded=["input_ids", "labels"],
    )
    assert list(divided(batch)) == ["loss"]
    check(model, batch, lambda batch: model(**batch).loss, lambda batch: divided(batch).loss)


def test_loss_for_squad_depends_on_the_padding_unless_it_follows_the_call():
    model, batch = bert(transformers.BertForQuestionAnswering).eval(), texts(LENGTHS)
    divide = partial(hvd.data_parallel, mask="attention_mask", padded=["input_ids"])
    answers = {"start_positions": LENGTHS // 2, "end_positions": LENGTHS - 1}

    def own_loss(batch):
        return hvd.batch_mean(model(**batch).loss, len(batch["input_ids"]))

    assert abs(divide(own_loss)(batch | answers) - own_loss(batch | answers)) > 0.1

    def start_logits(batch):
        return model(**batch).start_logits.masked_fill(batch["attention_mask"] == 0, -math.inf)

    def loss_of(logits_of, batch):
        return functional.cross_entropy(logits_of(batch), answers["start_positions"])

    divided = divide(start_logits, padded_results={...: {"fill": -math.inf}})
    check(model, batch, partial(loss_of, start_logits), partial(loss_of, divided))


def test_wav2vec2_with_group_normalization_depends_on_the_padding_that_only_mask_removes():
    model, batch, _ = speech("group")
    function, divided = recipe("Speech", model.double().eval())
    assert abs(divided(batch) - function(batch)) > 0.1
    torch.testing.assert_close(hvd.data_parallel(function)(batch), function(batch))


def test_auxiliary_loss_of_experts_depends_on_the_pieces_unless_it_follows_the_call():
    config = transformers.MixtralConfig(
        **SIZES, num_key_value_heads=2, num_local_experts=4, initializer_range=0.5
    )
    config._experts_implementation = "eager"  # the others do not support float64
    model, batch = transformers.MixtralForCausalLM(config).eval(), texts(LENGTHS)
    run = partial(model, output_router_logits=True)
    divide = partial(hvd.data_parallel, mask="attention_mask", padded=["input_ids"])

    def own_loss(batch):
        return hvd.batch_mean(run(**batch).aux_loss, batch["attention_mask"].sum())

    assert abs(divide(own_loss)(batch) - own_loss(batch)) > 1e-3

    @divide(padded_results=True)
    def router_logits(batch):
        return [x.unflatten(0, batch["input_ids"].shape) for x in run(**batch).router_logits]

    def later_loss(batch):
        logits = tuple(each.flatten(0, 1) for each in router_logits(batch))
        return load_balancing_loss_func(logits, 4, 2, batch["attention_mask"])

    check(model, batch, own_loss, later_loss)
